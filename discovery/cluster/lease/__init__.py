"""Lease expiry: TTL clocks, heartbeats, evictions and checkpoints."""
