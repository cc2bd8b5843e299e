"""The node process: one cluster member with its HTTP API, Raft and registry."""
