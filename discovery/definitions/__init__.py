"""The services of an agent's host: those in its files, and those that its clients registered.

See ``docs/guides/service-files.md`` and ``docs/guides/agents.md``.
"""
