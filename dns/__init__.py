"""The DNS server. It runs in worker processes that follow the node's feed; ``worker`` is the entry point."""
