"""Linux facilities for observing containers: pidfds, network namespaces and OOM events."""
