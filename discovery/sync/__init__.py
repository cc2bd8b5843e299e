"""Mirror the services of other systems into the registry: one engine, and an adapter for each kind of source."""
