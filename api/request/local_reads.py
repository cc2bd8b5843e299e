"""Decide which requests read the view of this host (:mod:`discovery.host.agent.view`) instead of the store."""

from ipaddress import ip_address

from aiohttp import hdrs

from discovery.api.request.context import CLIENT, VIEW, Call
from discovery.api.request.facts import Fact
from discovery.api.schema import codec
from discovery.base.reserved_keys import catalog_names


def edition_for(call: Call) -> int:
    """Return the edition that a request reads now, and note in the request which services it reads there.

    The edition is 0 if the view has nothing to add to the response.
    """
    view = call.app.view
    if not (view.edition and follows_view(call)):
        return 0
    services = call.viewed_services = _services(call)
    if not services:
        return view.edition
    return sum(view.editions.get(service, 0) for service in services)


def follows_view(call: Call) -> bool:
    """Return whether a caller on this host reads instances, and has not asked for what the cluster has committed."""
    request = call.request
    is_read = request.method in ("GET", "HEAD") or Fact.READS_BY_POST in call.facts
    if not (is_read and Fact.SHOWS_INSTANCES in call.facts):
        return False
    if _is_strong(call) or request.headers.get(VIEW) == "off":
        return False
    if call.route == "watch" and _reads_change_log(call):
        return False
    if call.route == "resolve" and _is_another_host(call, request.query.get("client", "")):
        return False
    return CLIENT not in request.headers and call.caller.is_local


def takes_corrections(call: Call) -> bool:
    """Return whether a resumed watch gets the view as changes, because its history does not say what it has seen."""
    names_edition = "history" in call.query and call.request.headers.get(VIEW) != "on"
    return call.app.view.was_used and not names_edition and follows_view(call)


def _is_another_host(call: Call, address: str) -> bool:
    try:
        client = ip_address(address)
    except ValueError:  # the client is the caller, or the handler rejects it
        return False
    hosts = call.app.agents.hosts
    return hosts.own is None or hosts.of_caller(str(client)) is not hosts.own


def _is_strong(call: Call) -> bool:
    query = call.request.query
    return query.get("consistency") == "strong" or "consistent" in query or "leader" in query


def _reads_change_log(call: Call) -> bool:
    """Return whether a watch continues the cluster's changes, each of which its client expects exactly once.

    A client that asks for its viewpoint chooses addresses instead, and loads the state again whenever it is told to.
    """
    if "key_prefix" in call.query:
        return True
    if call.asks_for_viewpoint or call.request.headers.get(VIEW) == "on":
        return False
    if call.learns_members:  # a sync, or a client that does not know the view
        return True
    resumes = "since" in call.query or hdrs.LAST_EVENT_ID in call.request.headers
    continues_store = call.option("history") == call.registry.store.history
    return resumes and continues_store


def _services(call: Call) -> list[tuple[str, str]]:
    """Return the services that a request names. Without any, it may show all."""
    if Fact.NAMES_CONSUL_SERVICE in call.facts:
        return [(catalog_names.NAMESPACE, label) for label in catalog_names.labels(call.parameters["name"])]
    names = call.request.query if call.route == "watch" else call.parameters
    if "namespace" in names and "service" in names:
        return [(codec.ascii_lower(names["namespace"]), codec.ascii_lower(names["service"]))]
    return []
