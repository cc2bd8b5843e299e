"""The edge process: a read-only replica that follows a node over HTTP."""
