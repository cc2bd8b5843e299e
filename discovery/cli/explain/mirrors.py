"""Explain failover between sites, and instances that a sync has mirrored. No I/O."""

from collections.abc import Iterator

from discovery.api.schema.responses.instances import InstanceView
from discovery.base.model import Instance
from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.base.text import brief
from discovery.base.traffic import selection
from discovery.cli.explain import instances
from discovery.cli.explain.facts import Facts, Finding
from discovery.cli.explain.originals import Originals
lazy from discovery.api.schema.views import host_label  # loads the HTTP server, which only other sites need

_STALE_REMEDY = "Run discovery sync status. The last known instances are kept for the sync's --keep-stale."


def qualified(instance: InstanceView, originals: Originals) -> InstanceView:
    """Return an instance of a mirror namespace with its ``site``, its DNS names and the ID ``ID@SITE``.

    Sites often use the same IDs. A local instance is returned unchanged.
    """
    namespace, site = sites.split(instance.namespace)
    if not site:
        return instance
    spec = Instance(namespace, instance.service, instance.id, instance.addresses, hostname=instance.hostname)
    label = host_label(spec)
    name = f"{spec.service}.{namespace}.svc.{sites.CLUSTERSET_ZONE}"
    id = f"{instance.id}{sites.SEPARATOR}{site}"
    return originals.replace(instance, {"site": site}, id=id, dns=(name, f"{label}.{site}.{name}"))


def diagnose(facts: Facts, resolves: bool | None) -> Iterator[Finding]:
    """Yield the findings about other sites and about the sources of the listed instances."""
    if facts.failover_site:
        message = f"No local instance is ready, so the name has failed over to the site {facts.failover_site}."
        yield Finding("warning", "failed_over", message, "It fails back as soon as a local instance is ready.")
    if facts.may_fail_over:
        yield from _about_failover(facts, resolves)
    yield from _about_stale_sites(facts)
    yield from _about_origins(facts)


def _failover_order(facts: Facts) -> list[str]:
    return selection.failover_order(facts.failover, facts.sites, ())


def _about_failover(facts: Facts, resolves: bool | None) -> Iterator[Finding]:
    target, failover, order = facts.target, facts.failover, _failover_order(facts)
    if missing := [site for site in failover if site != sites.ANY and site not in facts.sites]:
        message = f"The failover list names {brief(missing)}, but no instance of the service is mirrored from there."
        remedy = f"Check the name, and that discovery sync cluster mirrors the namespace {target.namespace}."
        yield Finding("warning", "failover_site", message, remedy)
    unused = [site for site, counts in facts.sites.items() if counts.ready and site not in order]
    if resolves is False and unused:
        reason = "the failover list does not include" if failover else "the service has no failover to"
        subject = f"The site {unused[0]} has" if len(unused) == 1 else f"The sites {brief(unused)} have"
        message = f"{subject} ready instances, but {reason} {'it' if len(unused) == 1 else 'them'}."
        flags = " ".join(f"--failover {site}" for site in (*failover, unused[0]))
        name = f"{target.service}.{target.namespace}.svc.{sites.CLUSTERSET_ZONE}"
        remedy = f"Use {name} for all sites, or run: discovery service set {target.path} {flags}"
        yield Finding("warning", "no_failover", message, remedy)


def _about_stale_sites(facts: Facts) -> Iterator[Finding]:
    used = _failover_order(facts) if facts.may_fail_over else facts.named_sites
    for site in used:
        if site in facts.sites and facts.sites[site].stale:
            message = f"The site {site} is unreachable, so its instances may be out of date."
            yield Finding("warning", "site_stale", message + _reason(facts, sync_keys.site_sync(site)), _STALE_REMEDY)


def _about_origins(facts: Facts) -> Iterator[Finding]:
    by_sync: dict[str, list[InstanceView]] = {}
    for instance in instances.listed(facts):
        if instance.mirror:
            by_sync.setdefault(instance.mirror.sync, []).append(instance)
    for sync, members in by_sync.items():
        ids = [member.id for member in members]
        subject = f"Instance {ids[0]} is" if len(ids) == 1 else f"The instances {brief(ids)} are"
        nodes = sorted({member.mirror.node for member in members if member.mirror and member.mirror.node})
        origin = f" from the {'nodes' if nodes[1:] else 'node'} {brief(nodes)}" if nodes else ""
        yield Finding("note", "mirrored", f"{subject} mirrored{origin} by the sync {sync}.")
        if sync in facts.stale_syncs and not instances.site_of(members[0]):
            message = f"The sync {sync} cannot reach its source, so its instances may be out of date."
            yield Finding("warning", "source_stale", message + _reason(facts, sync), _STALE_REMEDY)


def _reason(facts: Facts, sync: str) -> str:
    reason = facts.stale_syncs.get(sync)
    return f" The sync reports: {reason}" if reason else ""
