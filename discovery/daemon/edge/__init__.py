"""The edge process: a daemon outside Raft that follows a node over HTTP."""
