"""Connections between Raft peers: handshake, TLS and RPC."""
