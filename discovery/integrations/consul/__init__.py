"""Consul's HTTP API and DNS names, for programs that were written for Consul."""
