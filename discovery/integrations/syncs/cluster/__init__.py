"""Mirror namespaces of another discovery cluster, so that services can fail over to its site."""
