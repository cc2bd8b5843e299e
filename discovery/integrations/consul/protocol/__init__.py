"""Consul's wire format: requests, blocking queries, JSON forms, filters and snapshot archives."""
