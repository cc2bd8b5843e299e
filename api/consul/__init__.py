"""Consul's HTTP API, as far as its clients need it, over the same registry: see ``docs/guides/consul.md``."""
