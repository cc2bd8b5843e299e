"""Consul's HTTP API and DNS names, for programs that were written for Consul.

:mod:`.routes` is the route table, :mod:`.api` has the handlers, and :mod:`.recording` keeps an agent's record of what
its clients register. :mod:`.names` answers in the Consul zone. The data is in :mod:`discovery.cluster.catalog`, and
the conventions of a request are in :mod:`discovery.api.consul_wire`, because other integrations follow them too.
"""
