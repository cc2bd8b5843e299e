"""Mirror the catalog of a Consul cluster, and write the registry's own instances to it."""
