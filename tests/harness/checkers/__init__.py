"""Checkers that compare recorded client histories with the guarantees."""
