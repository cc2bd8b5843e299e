"""``GET …/services/{service}/sites``: the other sites that have instances of a service."""

from aiohttp import web

from discovery.api.request.context import Call
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.services import ServiceSites, SiteCount
from discovery.base.naming import sites
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic, index_of


def topic_of(namespace: str, service: str) -> Topic:
    """Return the topic of a service at all sites. Raises InvalidInput."""
    namespace, service = requests.names(namespace, service)[:2]
    if sites.is_mirror(namespace):
        codec.reject("namespace", "must be a local namespace, because a mirror has no other sites", namespace)
    return topics.service_sites(namespace, service)


def topic(call: Call) -> Topic:
    """Return the topic of the request."""
    return topic_of(call.parameters["namespace"], call.parameters["service"])


async def get(call: Call) -> web.StreamResponse:
    """List the other sites that have instances of a service. The service need not exist at this site."""
    store, subject = call.store, topic(call)
    _, namespace, service = subject
    body = ServiceSites(sites=[], revision=store.revision)
    for site in store.service_sites(namespace, service):
        instances, ready = store.counts(sites.mirror_namespace(namespace, site), service)
        body.sites.append(SiteCount(site, instances, ready, stale=site in store.stale_sites))
    return call.read_response(body, index_of(store, subject), store.revision)
