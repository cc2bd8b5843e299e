"""Which instances get traffic: their health, locality and default port, and the selection policy. No I/O."""
