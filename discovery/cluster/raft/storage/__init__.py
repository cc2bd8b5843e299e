"""Raft's files: the write-ahead log, snapshots and the data directory."""
