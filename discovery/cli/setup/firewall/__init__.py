"""The traffic that a host needs, and the commands that let it pass the host's firewall. Nothing here changes a rule."""
