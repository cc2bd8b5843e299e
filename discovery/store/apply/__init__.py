"""The effect of each replicated command on the state."""
