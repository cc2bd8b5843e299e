"""The routes of host agents (registration, heartbeats, listing and check results) and of the cluster settings."""
