"""Consul's wire format: request parsing, filters, names, and the records stored for Consul clients."""
