"""Query processing: the responder, its caches and rate limiting."""
