"""An xDS server over gRPC streams, for Envoy and for gRPC clients without a proxy.

From the wire up: :mod:`.messages` and :mod:`.grpc` (encoding), :mod:`.connection` (HTTP/2 and flow control),
:mod:`.server` (admission and timeouts), :mod:`.stream` (requests and responses of one stream), :mod:`.subscription`
(what a stream subscribes to and has received), :mod:`.resource_cache` (shared encoded resources). :mod:`.clusters`,
:mod:`.listeners` and :mod:`.routes` build resources.

Only a node or edge with ``--xds`` imports this package, and with it h2 and the generated messages.
"""
