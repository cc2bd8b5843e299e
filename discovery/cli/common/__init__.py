"""Options, help formatting and output shared by all commands."""
