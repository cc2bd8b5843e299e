"""Clients of the HTTP API, used by the command line and the agents."""
