"""Turns a Consul prepared query into a service name and criteria for its instances. No I/O.

A query is stored as a pseudo-instance. :mod:`discovery.cluster.feed.catalog_keys` defines the pairs in its ``meta``.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from discovery.base.model import Instance
from discovery.base.reserved_keys.prepared_queries import TemplateError, render_template
from discovery.base.syntax.regexp import Regexp, RegexpError
from discovery.cluster.feed import catalog_keys
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.tag_index import PASSING, Criteria

_Pairs = Sequence[tuple[str, str]]
_KINDS: Final = frozenset({"tag", "meta", "node_meta", "passing"})
_OPTIONS: Final = frozenset({"regexp", "remove_empty_tags"})


class QueryTarget(NamedTuple):
    """The instances that a query selects, and its failover options."""

    service: str
    criteria: Criteria
    nearest_n: int
    datacenters: list[str]


def evaluate(query: Instance, name: str, nodes: ServiceRoster | None) -> QueryTarget | None:
    """Return what a query selects, or ``None`` if the worker lacks the data to apply them.

    Args:
        name: the name that the client used, for a template.
        nodes: the Consul nodes.
    """
    try:
        (_, service), *pairs = _render(query, name)
    except TemplateError, RegexpError:
        return None
    nearest_n = sum(int(text) for kind, text in pairs if kind == "nearest_n")
    datacenters = [text for kind, text in pairs if kind == "datacenter"]
    pairs = [pair for pair in pairs if pair[0] not in catalog_keys.FAILOVER_PAIRS]
    if any(kind not in _KINDS for kind, _ in pairs):
        return None
    node_meta = frozenset(("meta", text) for kind, text in pairs if kind == "node_meta")
    on_nodes = None
    if node_meta or PASSING in pairs:
        # A saved state without agents also lacks the node and the warning of each instance.
        if nodes is None or nodes.index().with_tag(catalog_keys.AGENT_TAG.encode()) is None:
            return None
        if node_meta:
            group = nodes.index().matching(Criteria(node_meta))
            on_nodes = frozenset() if group is None else group.as_nodes()
    negated = {(kind, text) for kind, text in pairs if kind == "tag" and text.startswith("!")}
    required = frozenset(pair for pair in pairs if pair[0] != "node_meta") - negated
    excluded = frozenset((kind, text[1:]) for kind, text in negated)
    mirrored = frozenset(pair for pair in pairs if pair[0] == "node_meta")
    return QueryTarget(service, Criteria(required, excluded, on_nodes, mirrored), nearest_n, datacenters)


def _render(query: Instance, name: str) -> _Pairs:
    """Return the pairs of a query, with the placeholders of a template expanded."""
    hostname = query.hostname or ""
    if not hostname.startswith(catalog_keys.TEMPLATE_MARK):
        return query.meta
    options = {kind: text for kind, text in query.meta if kind in _OPTIONS}
    groups = Regexp(options["regexp"]).groups(name) if options.get("regexp") else ()
    prefix = hostname.removeprefix(catalog_keys.TEMPLATE_MARK)
    render = partial(render_template, name=name, prefix=prefix, groups=groups)
    pairs = [(kind, render(text)) for kind, text in query.meta if kind not in _OPTIONS]
    return [pair for pair in pairs if pair != ("tag", "")] if "remove_empty_tags" in options else pairs
