"""Answers a query from another site if the local service has no candidate for it. No I/O."""

from collections.abc import Callable

from discovery.base.traffic import selection
from discovery.dns.lookup.records import NODATA, NXDOMAIN, LookupResult
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.service import ServiceRoster


def find(catalog: Catalog, local: ServiceRoster, lookup: Callable[[ServiceRoster], LookupResult]) -> LookupResult:
    """Look up a name in a local service, or else in the first of its failover sites that has a candidate.

    Args:
        lookup: looks up the name in one roster. If no instance has the tags and the port in the name, it must return
            the constant ``NXDOMAIN``, or the constant ``NODATA`` for an empty non-terminal.
    """
    result = lookup(local) if local.exists() else NXDOMAIN
    if _has_candidates(result):
        return result

    def try_site(site: str) -> bool:
        nonlocal result
        roster = catalog.find_mirror(local.namespace, local.name, site)
        found = NXDOMAIN if roster is None else lookup(roster)
        if found is not NXDOMAIN:
            result = found
        return _has_candidates(found)

    mirrors = catalog.mirrors
    site = selection.failover_site(local.failover, mirrors.sites(local.namespace, local.name), mirrors.stale, try_site)
    if site and result.roster is not None:
        result.roster = local  # it reports its own changes, those of its failover sites, and those of staleness
    return result


def _has_candidates(result: LookupResult) -> bool:
    return result is not NXDOMAIN and result is not NODATA
