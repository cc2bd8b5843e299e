"""Mirror the Curator service instances and the serversets of a ZooKeeper ensemble into the registry."""
