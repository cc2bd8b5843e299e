"""Decide who gets which address, who may call whom, and where the tunnel and the slots lead. No I/O."""
