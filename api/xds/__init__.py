"""xDS by gRPC streams: Envoy follows clusters and endpoints by push (``docs/guides/envoy.md``).

From the wire up: :mod:`.protobuf` and :mod:`.messages` (bytes), :mod:`.connection` (connections, flow control),
:mod:`.server` (who may open a stream), :mod:`.stream` (one conversation), :mod:`.subscription` (what was asked for and
told), :mod:`.book` (what is told, encoded once for all).
"""
