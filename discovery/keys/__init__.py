"""The reserved keys of the store: the names and records of Consul clients, agents and syncs. No I/O."""
