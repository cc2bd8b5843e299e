"""Active health checks: assignment to nodes, scheduling, the probes, and reporting of results."""
