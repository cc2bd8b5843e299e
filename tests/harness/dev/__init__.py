"""Development tools: screenshots, and access to the source tree."""
