"""``discovery sync zookeeper``: mirror Curator service instances and serversets into the registry."""

import importlib.util
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from discovery.base.retry.server_list import needs_tls
from discovery.base.syntax import inputs
from discovery.cli.common.command import Command
from discovery.integrations.syncs.commands import common as shared
from discovery.integrations.syncs.engine.model import Owner, SourceIdentity
lazy from discovery.integrations.syncs.engine.registry import RegistryClient
lazy from discovery.integrations.syncs.engine.source_status import read_identity
lazy from discovery.integrations.syncs.zookeeper.adapter import ZooKeeperAdapter
lazy from discovery.integrations.syncs.zookeeper.session import Ensemble

PORT: Final = 2181


def _znode(text: str, flag: str) -> str:
    """Return a path with a leading slash and no trailing one, except that the root is empty."""
    names = [name for name in text.strip().split("/") if name]
    if not text.isprintable() or {".", ".."} & set(names):
        raise click.BadParameter(f"{text!r} must be a ZooKeeper path, such as /services", param_hint=flag)
    return "".join(f"/{name}" for name in names)


def _servers(values: Sequence[str]) -> tuple[list[str], str]:
    """Return the servers and the chroot of a connection string, which was split at its commas."""
    hosts = []
    chroots = set()
    for value in values:
        address, _, chroot = value.removeprefix("zk://").removeprefix("zookeeper://").partition("/")
        if "@" in address:
            raise click.UsageError("--source must not contain a login; use --source-user and --source-password-file")
        try:
            host, port = inputs.host_port(address, PORT)
        except inputs.InvalidValue:
            host = ""
            port = 0
        if not (host and port):
            raise click.BadParameter("must be HOST[:PORT],...[/CHROOT], such as zk-1:2181", param_hint="--source")
        hosts.append(inputs.join_host_port(host, port))
        chroots.add(_znode(chroot, "--source"))
    if len(chroots - {""}) > 1:
        raise click.BadParameter("all servers must have the same chroot", param_hint="--source")
    return list(dict.fromkeys(hosts)), max(chroots)


def _has_tls(hosts: Sequence[str], source: shared.SourceOptions, choice: bool | None, *, has_login: bool) -> bool:
    """Return whether to use TLS. ``choice`` is that of the flags, which stand for the scheme that ZooKeeper lacks."""
    if choice is False and source.tls_option:
        raise click.UsageError(f"--no-source-tls excludes {source.tls_option}; remove one of them")
    if choice is not None or source.tls_option:
        return choice is not False
    # ZooKeeper has TLS on a port of its own, and the attempt would only time out on the usual one.
    for host in hosts:
        if needs_tls(inputs.host_port(host)[0], has_credential=has_login):
            remedy = "add --source-tls, or --no-source-tls to send it in plain text"
            raise click.UsageError(f"the password would cross the network to {host}; {remedy}")
    return False


def _roots(chroot: str, paths: Sequence[str], excluded: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the full paths to mirror and to skip."""
    roots = list(dict.fromkeys(chroot + _znode(path, "--path") for path in paths))
    skipped = [chroot + _znode(path, "--exclude") for path in excluded]
    for root in roots:
        if outer := [other or "/" for other in roots if root.startswith(f"{other}/")]:
            raise click.BadParameter(f"{root} is below {outer[0]}; give only one of them", param_hint="--path")
    for path in skipped:
        if not any(path.startswith(f"{root}/") for root in roots):
            raise click.BadParameter(f"{path or '/'} is not below a --path; give the full path", param_hint="--exclude")
    return [root or "/" for root in roots], skipped


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery sync zookeeper --source zk-1,zk-2,zk-3 --dry-run      # Spring Cloud's /services
  discovery sync zookeeper --source zk-1:2181/prod --path /discovery
  discovery sync zookeeper --source zk-1 --path /aurora/www/prod --namespace prod

The znode /services/web/ID becomes an instance of the service web. The sync only reads from ZooKeeper. It needs the
Python package kazoo. For high availability, run two copies with the same options.""",
    option_sections={
        **{heading: (*flags, "--source-tls") for heading, flags in shared.LOGIN_SECTION.items()},
        "Selecting records": ("--path", "--exclude", "--namespace"),
        **shared.SECTIONS,
    },
)
@shared.source_options("Connection string: HOST[:PORT],...[/CHROOT]", default=[f"127.0.0.1:{PORT}"], token_help="")
@click.option(
    "--source-tls/--no-source-tls",
    default=None,
    help="Use TLS. --source-ca and --source-cert imply it. A password for another host needs one of the two",
)
@shared.login_options
@click.option(
    "--path",
    "paths",
    multiple=True,
    default=["/services"],
    show_default=True,
    metavar="PATH",
    help="Curator base path, serverset, or any znode above them (repeatable)",
)
@click.option("--exclude", multiple=True, metavar="PATH", help="Znode to skip, with its descendants (repeatable)")
@click.option(
    "--namespace", "-n", default="default", show_default=True, metavar="NS", help="Namespace to write the services to"
)
@shared.name_option("zookeeper")
@shared.sync_options()
def zookeeper(
    source: shared.SourceOptions,
    source_tls: bool | None,
    source_user: str,
    source_password_file: Path | None,
    paths: Sequence[str],
    exclude: Sequence[str],
    namespace: str,
    name: str,
    common: shared.SyncOptions,
) -> None:
    """Mirror Curator services and serversets from ZooKeeper."""
    hosts, chroot = _servers(source.urls or [""])
    roots, excluded = _roots(chroot, paths, exclude)
    namespace = shared.target_namespace(namespace)
    login = shared.login_source(source_user, source_password_file)
    has_tls = _has_tls(hosts, source, source_tls, has_login=bool(source_user))
    if importlib.util.find_spec("kazoo") is None:
        install = f"{sys.executable} -m pip install 'kazoo>=2.11'"
        raise click.ClickException(f"this command needs the Python package kazoo; install it with: {install}")

    def stored() -> SourceIdentity | None:
        with common.connect() as client:
            return read_identity(RegistryClient(client, Owner(name, kind="zookeeper")))

    ensemble = Ensemble(hosts, login, source.tls_context if has_tls else None)
    shared.run("zookeeper", name, ZooKeeperAdapter(ensemble, namespace, roots, excluded, stored), common)
