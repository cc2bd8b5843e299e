"""What a primary adds to a DNS worker. The worker loads the rest only if it has TSIG keys or secondaries."""

from typing import Final

from discovery.dns.zone.settings import DnsSettings
lazy from discovery.dns.server.deferred import DeferredHandler
lazy from discovery.dns.server.feed_client import FeedClient
lazy from discovery.dns.transport.loop import Loop
lazy from discovery.dns.transport.tcp import TcpServer
lazy from discovery.dns.zone.origin import Origin
lazy from discovery.dns.zone.zone import Zone
lazy from discovery.integrations.dns_primary.journal import JournaledZone
lazy from discovery.integrations.dns_primary.primary import Primary

MODULES: Final = ("discovery.integrations.dns_primary.primary", "discovery.integrations.dns_primary.notify")


def zone_class(settings: DnsSettings) -> type[Zone]:
    """Return the class of the zone. Only zone transfers need a journal."""
    if not settings.tsig_keys:
        return Zone
    return JournaledZone


def start_primary(
    loop: Loop, origin: Origin, feed: FeedClient, tcp: TcpServer, fallback: DeferredHandler, index: int
) -> Primary | None:
    """Set up zone transfers, dynamic updates and NOTIFY, if they are configured. See :class:`Primary`."""
    if not (origin.settings.tsig_keys or origin.settings.notify):
        return None
    return Primary(loop, origin, feed, tcp, fallback, index)
