"""Primary server functions: zone transfers, NOTIFY and dynamic updates."""
