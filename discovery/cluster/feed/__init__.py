"""The change feed: the stream that carries the registry's state to DNS workers and edges."""
