"""What a primary name server does: zone transfers, NOTIFY and dynamic updates."""
