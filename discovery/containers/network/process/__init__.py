"""The network's part of the container process, which connects the engines, the daemon and the kernel."""
