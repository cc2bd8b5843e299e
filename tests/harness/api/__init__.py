"""The real HTTP API over the real store, in the process of the test and without Raft."""
