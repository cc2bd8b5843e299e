"""The node and the edge: the processes that put the cluster, the host and the HTTP API together."""
