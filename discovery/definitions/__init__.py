"""A module name that a daemon may start until it is upgraded. The code is in :mod:`discovery.agent.files`."""
