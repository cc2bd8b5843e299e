"""Forwarding of queries for other zones to upstream servers."""
