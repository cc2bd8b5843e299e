"""The container network: an address for each container and service, carried over VXLAN and translated by nftables.

No packet passes through Python. The container process and the daemon talk through :mod:`discovery.containers.link`.
"""
