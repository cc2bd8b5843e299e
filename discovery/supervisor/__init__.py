"""The parent process: owns the listening sockets, restarts its children and performs live upgrades."""
