"""The overlay: a cluster address for each registered container, carried over VXLAN and translated by nftables.

It is a part of the container process, and no packet passes through it. The daemon does not import this package; the two
talk through :mod:`discovery.containers.link`.

Without I/O: ``host`` (the host's links and routes), ``targets`` (who may reach what in a container), ``ledger``
(which container has which address), ``access`` (who reaches private projects), ``plan`` (the tunnel), ``rules`` (the
input for ``nft``), ``links`` (that for ``ip``) and ``iptables`` (the place of one rule). For service addresses,
``services`` decides where each slot leads, and ``service_table`` writes that for ``nft``.
Through netlink: ``routing``, ``nftables``, ``conntrack``, and ``changes``, which follows their events.
With other I/O: ``engines``, ``kernel`` (the programs), ``probes``, and ``main``, which connects them.
"""
