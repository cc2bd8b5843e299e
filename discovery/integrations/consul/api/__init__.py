"""The handlers of the Consul API. They translate requests for :mod:`discovery.cluster.catalog`.

:mod:`..routes` names the handler of each path; there is one module of handlers for each part of ``/v1/``. They reach
the catalog through :mod:`.catalog_access`. :mod:`..protocol` has the formats. See
``docs/integrations/consul/guide.md``.
"""
