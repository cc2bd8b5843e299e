"""Fake servers and in-process fixtures."""
