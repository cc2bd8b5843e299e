"""Configuration: the options, their sources, validation and reload."""
