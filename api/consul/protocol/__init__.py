"""Consul's wire format: requests, blocking queries, filters and snapshot archives."""
