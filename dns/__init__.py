"""The DNS server. It runs in worker processes that receive the registry's changes from the node (the *feed*).

``worker`` is the entry point.
"""
