"""Find the hosts that are gone long before their leases end, so that their instances can be marked as suspect.

The evidence comes from kernels, which respond even while a daemon stalls or restarts.

- ``host_probes``: when to probe a host, and when it counts as silent.
- ``host_detector``: what the nodes tell each other, and which marks follow from it.
- ``kernel``: the probes, and the TCP state of feeds.
- ``host_monitor``: the task of a node that connects these to Raft.
"""
