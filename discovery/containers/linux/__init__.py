"""Linux facilities for observing containers: pidfds, network namespaces, OOM events and socket activation."""
