"""Service and check definitions from the files of an agent. See ``docs/guides/service-files.md``."""
