"""Eureka's own server and clients, on machines in network namespaces."""
