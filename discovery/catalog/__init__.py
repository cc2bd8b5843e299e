"""The catalog of nodes, services, checks and sessions behind the Consul API, agents and service files."""
