"""In-memory tables and indexes of the replicated state."""
