"""The registry: one interface over Raft, the store, leases and the change feed."""
