"""Consul's formats: JSON forms, filters and snapshot archives."""
