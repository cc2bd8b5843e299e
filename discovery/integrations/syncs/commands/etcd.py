"""``discovery sync etcd``: mirror the SkyDNS and CoreDNS records of an etcd cluster into the registry."""

import dataclasses
import os
from pathlib import Path
from typing import Final

import click

from discovery.base.syntax import inputs
from discovery.cli.common.command import Command
from discovery.integrations.syncs.commands import common as shared
lazy from discovery.integrations.syncs.etcd.adapter import EtcdAdapter
lazy from discovery.integrations.syncs.etcd.convert import Layout, root_of

PORT: Final = 2379


def _with_variables(source: shared.SourceOptions) -> shared.SourceOptions:
    """Complete the options with the variables of etcdctl."""
    given = source.urls or inputs.comma_list(os.environ.get("ETCDCTL_ENDPOINTS", "")) or ["127.0.0.1"]
    if any("@" in url for url in given):
        raise click.UsageError("--source must not contain a login; use --source-user and --source-password-file")
    return dataclasses.replace(source, urls=tuple(given)).with_variables(
        "ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"
    )


def _validate_domain(ctx: click.Context, param: click.Parameter, value: str) -> str:
    domain = inputs.name(value)
    if "/" in domain or not domain.isprintable() or (domain and "" in domain.split(".")):
        raise click.BadParameter(f"{value!r} must be a DNS name; the key /skydns/com/example is example.com")
    return domain


def _validate_prefix(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if not value.isprintable():
        raise click.BadParameter(f"{value!r} must be printable text")
    return value.strip()


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery sync etcd --source 10.0.0.2:2379 --domain corp.internal --dry-run
  discovery sync etcd --source https://etcd-1:2379,https://etcd-2:2379 --source-ca ca.pem
  discovery sync etcd --domain svc.cluster.local --namespace-from-key

The key /skydns/local/skydns/web/x1 becomes the instance x1 of the service web. The sync only reads from etcd. A login
may also come from $ETCDCTL_USER and $ETCDCTL_PASSWORD. For high availability, run two copies with the same options.""",
    option_sections={
        **shared.LOGIN_SECTION,
        "Selecting records": ("--prefix", "--domain", "--namespace", "--namespace-from-key"),
        **shared.SECTIONS,
    },
)
@shared.source_options(
    f"Client URL of an etcd member (repeatable)  [default: $ETCDCTL_ENDPOINTS or 127.0.0.1:{PORT}]", token_help=""
)
@shared.login_options
@click.option(
    "--prefix",
    default="/skydns",
    show_default=True,
    callback=_validate_prefix,
    metavar="PATH",
    help="Prefix of the keys, as in the path option of CoreDNS",
)
@click.option(
    "--domain",
    default="skydns.local",
    show_default=True,
    callback=_validate_domain,
    metavar="NAME",
    help="Domain to mirror. Each name directly below it becomes a service",
)
@click.option("--namespace", "-n", metavar="NS", help="Namespace to write the services to  [default: default]")
@click.option("--namespace-from-key", is_flag=True, help="Read the names as SERVICE.NAMESPACE.DOMAIN")
@shared.name_option("etcd")
@shared.sync_options()
def etcd(
    source: shared.SourceOptions,
    source_user: str,
    source_password_file: Path | None,
    prefix: str,
    domain: str,
    namespace: str | None,
    namespace_from_key: bool,
    name: str,
    common: shared.SyncOptions,
) -> None:
    """Mirror SkyDNS and CoreDNS records from etcd."""
    if namespace_from_key and namespace is not None:
        raise click.UsageError("give either --namespace or --namespace-from-key")
    namespace = shared.target_namespace("default" if namespace is None else namespace)
    user, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
    password = os.environ.get("ETCDCTL_PASSWORD") or (password if source_user in ("", user) else "")
    login = shared.login_source(source_user or user, source_password_file, password)
    layout = Layout(root_of(prefix, domain), None if namespace_from_key else namespace)
    source = _with_variables(source)
    urls = source.complete_urls(has_credential=bool(source_user or user), default_port=PORT)
    shared.run("etcd", name, EtcdAdapter(urls, layout, source.tls_context, login), common)
