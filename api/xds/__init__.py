"""An xDS server over gRPC streams, which pushes clusters and endpoints to Envoy. See ``docs/guides/envoy.md``.

From the wire up: :mod:`.messages` and :mod:`.grpc` (encoding), :mod:`.connection` (HTTP/2 and flow
control), :mod:`.server` (admission and timeouts), :mod:`.stream` (requests and responses of one stream),
:mod:`.subscription` (what a stream subscribes to and has received), :mod:`.resource_cache` (shared encoded resources).
"""
