"""Options and output formatting shared by all commands."""
