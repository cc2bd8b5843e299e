"""Sync Kubernetes Services into the registry, so that clients outside the Kubernetes cluster can resolve them."""
