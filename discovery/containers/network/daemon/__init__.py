"""The network's part of the daemon: allocate service addresses, and plan their instances for this host."""
