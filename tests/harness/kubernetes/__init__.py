"""A real Kubernetes API server for tests, and the processes that use it."""
