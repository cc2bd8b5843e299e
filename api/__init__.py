"""The HTTP API: registration, heartbeats, lookups, keys and cluster operations (``docs/reference/api.md``)."""
