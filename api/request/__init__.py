"""Request handling shared by all endpoints: routing, context, pagination, blocking queries and caching."""
