"""The `discovery sync` commands, one for each kind of source."""
