"""``discovery sync cluster``: mirror namespaces of another site."""

import logging
from collections.abc import Sequence
from typing import Final

import click

from discovery.base.naming import sites
from discovery.base.syntax import inputs
from discovery.base.validation import name_rules
from discovery.cli.common.command import Command
from discovery.integrations.syncs.commands import common as shared
from discovery.integrations.syncs.engine.model import SourceUnavailable
lazy from discovery.integrations.syncs.cluster.adapter import ClusterAdapter, SourceCheck, conflict, disagreement
lazy from discovery.integrations.syncs.cluster.remote import Identity, Remote

logger: Final = logging.getLogger(__name__)


def _parse_namespaces(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    names = shared.split_names(ctx, param, values)
    if not names:
        raise click.BadParameter("name at least one namespace")
    for name in names:
        if sites.is_mirror(name):
            raise click.BadParameter(f"{name!r} is a mirror namespace; mirror it from its own site with another sync")
        if errors := name_rules.name(name, "namespace"):
            raise click.BadParameter(f"{name!r} {errors[0].rule}")
    return names


def _parse_site(value: str) -> str:
    if errors := name_rules.site(inputs.name(value)):
        raise click.BadParameter(f"{value!r} {errors[0].rule}")
    return inputs.name(value)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery sync cluster --source http://10.1.0.1:8500 --namespace default
  discovery sync cluster --site east --namespace shop --namespace default \\
      --source https://10.1.0.1:8500,https://10.1.0.2:8500,https://10.1.0.3:8500 \\
      --source-ca east-ca.pem --source-token-file east.token

Runs until it is stopped. It copies the instances of each namespace NS into the local namespace NS@SITE, where services
with a failover list use them. The source token needs read:NS. The local token and CA are never used for the source.
For high availability, run two copies with the same options.""",
    option_sections={"What to mirror": ("--namespace", "--site"), **shared.SOURCE_SECTION, **shared.SECTIONS},
)
@click.option(
    "--namespace",
    "-n",
    "namespaces",
    multiple=True,
    default=("default",),
    show_default=True,
    callback=_parse_namespaces,
    metavar="NS",
    help="Namespace to mirror (repeatable)",
)
@click.option(
    "--site",
    type=_parse_site,
    metavar="NAME",
    help="Name of the other site. With it, the sync can start while the source is down  [default: its datacenter]",
)
@shared.source_options("URL of a node of the other cluster (repeatable; required)")
@shared.sync_options()
def cluster(
    namespaces: Sequence[str], site: str | None, source: shared.SourceOptions, common: shared.SyncOptions
) -> None:
    """Mirror namespaces of another discovery cluster."""
    if not source.urls:
        raise click.UsageError("--source is required: give the URL of a node of the other cluster")
    urls = source.complete_urls(has_credential=source.token_file is not None)
    remote = Remote(urls, "", source.token_file, source.tls_context, is_source=True)
    local = common.remote()
    identity: Identity | None
    try:
        identity = _source_identity(remote, namespaces[0])
    except SourceUnavailable as error:
        if not site:
            raise click.ClickException(
                f"cannot read the name of the source's site: {error}\n"
                "If the source is only down, pass --site to start without it."
            ) from error
        identity = None  # the sync reports the failure, and checks the source later
    else:
        site = site or _site_of(identity)
    if reason := conflict(site, identity, _local_identity(local)):
        raise click.UsageError(reason)
    remote.verify = SourceCheck(site, local.identity, identity.site if identity else "")
    logger.info("following %s as site %s", ", ".join(remote.servers.configured), site)
    shared.run("cluster", site, ClusterAdapter(remote, site, namespaces), common)


def _local_identity(local: Remote) -> Identity | None:
    """Return the identity of the local cluster, or ``None`` if it is down."""
    try:
        return local.identity()
    except SourceUnavailable:
        return None


def _source_identity(remote: Remote, namespace: str) -> Identity:
    """Return the identity of the source, and reject servers of several sites. Raises SourceUnavailable."""
    identities = remote.identities()
    if disagreement(identities):  # a node that is not current may have missed a restore
        identities = {url: identities[url] for url in remote.current(namespace, list(identities))}
    if reason := disagreement(identities):
        raise click.UsageError(reason)
    return next(iter(identities.values()))


def _site_of(identity: Identity) -> str:
    if errors := name_rules.site(identity.site):
        raise click.UsageError(f"the source's datacenter {identity.site!r} {errors[0].rule}; pass --site")
    return identity.site
