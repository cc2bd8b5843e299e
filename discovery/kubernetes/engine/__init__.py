"""The reconciler that mirrors a source of services into the registry. It knows nothing about Kubernetes objects."""
