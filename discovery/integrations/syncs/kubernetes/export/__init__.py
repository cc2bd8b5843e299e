"""The export of services from the registry to Kubernetes."""
