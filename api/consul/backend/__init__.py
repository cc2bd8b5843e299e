"""State changes behind the Consul API: plans, writers, and the reapers of checks and sessions."""
