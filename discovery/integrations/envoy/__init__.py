"""Everything that is served to Envoy and to gRPC clients without a proxy. See ``docs/integrations/envoy/guide.md``.

:mod:`.endpoints` encodes the endpoints of a service. :mod:`.rest` serves them to clients that poll, and :mod:`.xds`
streams them, with clusters, routes and listeners. :mod:`.bootstrap` generates the files that connect a client to the
stream, from the pieces in :mod:`.documents`. The command line uses those two, so they import no server code.

:mod:`.mesh` is the sidecar of a service, and :mod:`.identity` signs its certificate. :mod:`.routes` is the route table.
"""
