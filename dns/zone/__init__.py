"""A DNS worker's in-memory copy of the registry."""
