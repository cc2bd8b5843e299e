"""Evaluation of a drill's observations, and the report as text, JSON and HTML. No I/O."""
