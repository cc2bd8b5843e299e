"""A deterministic simulator that runs a cluster in virtual time with seeded faults."""
