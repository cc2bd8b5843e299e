"""Consul-compatible HTTP API on top of the registry. See ``docs/guides/consul.md``."""
