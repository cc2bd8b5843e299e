"""The HTTP server: connections, TLS, request bodies, error responses and back-pressure."""
