"""Sync Kubernetes Services into the registry, so that clients outside the Kubernetes cluster can resolve them.

:mod:`discovery.base.kubernetes` sends the requests, and :mod:`.client` lists, watches and writes. A :mod:`.reflector`
keeps the cache of the :mod:`.source` current, and :mod:`.convert` turns its objects into instances.
:mod:`.export` works in the other direction.
"""
