"""Real container engines, runtimes and images for tests."""
