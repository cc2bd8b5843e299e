"""The engine of every sync: ownership, leases, writes, health and metrics. It knows no particular source."""
