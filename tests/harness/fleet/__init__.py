"""The fleet test: seeded operations and faults on real hosts, compared with a model of what is alive."""
