"""Clusters of real processes, on loopback or in network namespaces."""
