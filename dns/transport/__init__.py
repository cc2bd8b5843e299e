"""DNS over UDP, TCP, TLS and HTTPS, and the worker's event loop."""
