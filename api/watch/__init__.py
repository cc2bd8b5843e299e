"""Long-lived response streams: watches for clients, and the change feed for edges."""
