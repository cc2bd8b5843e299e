"""The Raft algorithm on top of PySyncObj. No I/O: the daemon and the simulator drive the same code."""
