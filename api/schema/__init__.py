"""JSON request and response types of the native HTTP API, and their validation."""
