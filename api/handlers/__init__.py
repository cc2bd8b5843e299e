"""Request handlers of the native HTTP API, one module per resource."""
