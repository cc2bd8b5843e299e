"""The parent process: owns the listening sockets, restarts its children and performs live upgrades."""

STARTUP_VARIABLE = "DISCOVERY_STARTUP_FD"
"""Set while the supervisor executes itself again; see :mod:`.start`."""
