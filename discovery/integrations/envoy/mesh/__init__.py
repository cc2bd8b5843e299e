"""The sidecar of ``discovery run --mesh``: a service's certificate, and an Envoy that encrypts and authorizes calls.

The *command* is the application that ``discovery run`` starts. It listens on *plain ports*, on loopback. For each of
them, Envoy listens on a *mesh port*, which requires mutual TLS. A *caller* is a service that connects to a mesh port,
and an *upstream* is a service that the command calls through Envoy.

Envoy has no token and no connection to the cluster. The sidecar writes all that Envoy needs into files, so that calls
keep working during an outage of the cluster, even after a restart. Start reading at :mod:`.sidecar`.
"""


class SidecarError(Exception):
    """A reason why a sidecar cannot start. The message includes the remedy."""
