"""The replicated registry: Raft, its state machine, leases, the change feed, and the catalog of hosts and checks."""
