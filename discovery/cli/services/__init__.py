"""Commands that register, list and watch services and keys."""
