"""The change feed that carries the registry's state to DNS workers and edges."""
