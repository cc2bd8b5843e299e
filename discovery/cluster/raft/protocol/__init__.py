"""Raft's data types and their encodings: messages, log entries and cluster configurations."""
