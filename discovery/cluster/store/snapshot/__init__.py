"""Serialization of the state for Raft snapshots and backups."""
