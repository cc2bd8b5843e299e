"""Commands that start, check or upgrade a long-running process."""
