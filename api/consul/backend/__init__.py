"""The lists and transactions of the Consul API, on top of :mod:`discovery.catalog`."""
