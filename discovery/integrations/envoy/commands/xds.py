"""``discovery xds``: print the configuration that connects Envoy or gRPC to the xDS server."""

import dataclasses
import functools
import json
import os
import re
import socket
import ssl
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click

from discovery.base import model
from discovery.base.access import mesh
from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import needs_tls
from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.cli.common import options, output
from discovery.cli.common.command import Group, as_usage_error, is_given
from discovery.client import profile
from discovery.integrations.envoy import bootstrap as xds_bootstrap
from discovery.integrations.envoy.bootstrap import Connection, Tls
from discovery.integrations.envoy.documents import VERSION_MIN, Address, Version
from discovery.integrations.envoy.mesh import SidecarError, proxy

XDS_PORT: Final = 8502
_PEM_START: Final = re.compile(rb"^-----BEGIN [A-Z0-9 ]+-----[ \t\r]*$", re.MULTILINE)
_pem_file = functools.partial(options.file, exists=True, dir_okay=False, readable=False)
_ENVOY_ONLY: Final = ("listen", "admin", "server_name")
_SECTIONS: Final = {
    "Envoy options": ("--listen", "--admin"),
    "Options for gRPC": ("--mesh-dir",),
    "Security options": ("--tls", "--ca-file", "--cert-file", "--key-file", "--server-name", "--token-file"),
}


def _server_address(text: str) -> Address:
    """Convert the address of an xDS server: ``HOST`` or ``HOST:PORT``."""
    try:
        host, port = inputs.host_port(text, XDS_PORT)
        if host and not model.is_host_name(host):
            host = "" if (ip := ip_address(host)).is_unspecified else str(ip)
    except ValueError as error:
        message = f"{text!r} {error}" if isinstance(error, inputs.InvalidValue) else str(error)
        raise click.BadParameter(message) from error
    if not host or not port:
        raise click.BadParameter(f"{text!r} must be an address that clients can connect to, such as 127.0.0.1:8502")
    return host, port


def _listen_address(text: str) -> Address:
    """Convert ``IP:PORT``."""
    try:
        return inputs.host_port(inputs.listen_address(text))
    except inputs.InvalidValue as error:
        raise click.BadParameter(f"{text!r} {error}") from error


@click.group(cls=Group)
def xds() -> None:
    """Connect Envoy and gRPC clients over xDS."""


@xds.command(
    option_sections=_SECTIONS,
    epilog="""\b
Examples, for an agent that runs with --xds 127.0.0.1:8502:
  discovery xds bootstrap --token-file envoy.token > envoy.json && envoy -c envoy.json
  curl -H 'Host: web.default' http://127.0.0.1:10000/
  discovery xds bootstrap --grpc --token-file client.token > xds.json
  export GRPC_XDS_BOOTSTRAP=$PWD/xds.json   # then connect to xds:///web.default""",
)
@click.option("--grpc", is_flag=True, help="Print the file for GRPC_XDS_BOOTSTRAP instead of Envoy's bootstrap")
@click.option(
    "--xds",
    "servers",
    type=_server_address,
    multiple=True,
    default=[f"127.0.0.1:{XDS_PORT}"],
    show_default=True,
    metavar="HOST[:PORT]",
    help="xDS address of a node or an edge (repeatable)",
)
@click.option("--id", "node_id", metavar="ID", help="Name of the client in the server's log  [default: the host name]")
@click.option(
    "--listen",
    type=_listen_address,
    default="127.0.0.1:10000",
    show_default=True,
    metavar="IP:PORT",
    help="Address on which Envoy accepts requests for all services",
)
@click.option(
    "--admin", type=_listen_address, metavar="IP:PORT", help="Address of Envoy's admin interface  [default: none]"
)
@click.option(
    "--mesh-dir",
    type=options.UserPath(file_okay=False, readable=False),
    envvar=mesh.FOLDER_VARIABLE,
    metavar="DIR",
    help=f"Folder of `discovery run --mesh`, for calls to mesh ports  [default: ${mesh.FOLDER_VARIABLE}]",
)
@click.option(
    "--tls/--no-tls",
    default=None,
    help="Connect with TLS. --ca-file, --cert-file and --server-name imply it  "
    "[default: as the profile does, or else if a token would leave the host]",
)
@_pem_file(
    "--ca-file",
    help=f"CA certificates that verify the servers  [default: ${client_tls.CA_VARIABLE}, the profile or the system's]",
)
@_pem_file("--cert-file", help="Client certificate, for servers that require one")
@_pem_file("--key-file", help="Key of the client certificate  [default: --cert-file]")
@click.option(
    "--server-name", metavar="NAME", help="Name that Envoy verifies in the certificates  [default: the hosts in --xds]"
)
@options.file("--token-file", readable=False, help="File with an API token, which is copied into the output")
def bootstrap(
    grpc: bool,
    servers: Sequence[Address],
    node_id: str | None,
    listen: Address,
    admin: Address | None,
    mesh_dir: str | None,
    token_file: Path | None,
    **tls_options: Any,
) -> None:
    """Print a bootstrap file for Envoy or gRPC.

    With it, Envoy routes each request to the service in its Host header, and gRPC resolves xds:///SERVICE.NAMESPACE.
    Both follow the service's selection policy from the position of the agent that they connect to.

    The output suits the Envoy on the PATH and newer ones, or 1.32 and newer if there is none.
    The command contacts no server. The output contains a token only with --token-file.
    """
    for name in _ENVOY_ONLY if grpc else ():
        if is_given(name):
            raise click.UsageError(f"--{name.replace('_', '-')} applies only to Envoy; remove it or --grpc")
    if not grpc and is_given("mesh_dir"):
        raise click.UsageError("--mesh-dir applies only to gRPC; add --grpc, or use `discovery run --mesh --upstream`")
    if admin == listen and listen[1]:
        raise click.UsageError("--admin and --listen must be different addresses")
    if tls_options["tls"] is False and any(tls_options.values()):
        raise click.UsageError("--no-tls excludes the options for certificates; remove it or them")
    local = _local_settings(servers)
    if tls_options["tls"] is None:
        tls_options["tls"] = _default_tls(servers, local, has_token=token_file is not None)
    connection = Connection(
        node_id or socket.gethostname(),
        tuple(dict.fromkeys(servers)),
        _tls(needs_ca_file=not grpc, **tls_options),
        _read_token(token_file) if token_file else "",
    )
    _warn_about_exposure(connection, listen, admin)
    if local and not token_file and (local.token or local.token_file or local.token_note):
        output.warn(
            "the output has no token, so an agent that requires one will refuse this client; create one with "
            "`discovery tokens create NAME --allow read:NAMESPACE`, and pass it with --token-file"
        )
    if grpc and connection.tls is not None:
        output.note(
            "note: gRPC in Java needs the CA in the JVM's trust store. gRPC in Node.js has no TLS for xDS, so give it "
            "an edge on loopback"
        )
    if grpc:
        document = xds_bootstrap.grpc(connection, os.path.abspath(mesh_dir) if mesh_dir else "")
    else:
        document = xds_bootstrap.envoy(connection, listen, admin, _envoy_version())
    if connection.token:
        output.prepare_for_secret()
    click.echo(json.dumps(document, indent=2))


def _envoy_version() -> Version:
    try:
        return proxy.find()[1]
    except SidecarError:
        return VERSION_MIN


def _default_tls(servers: Sequence[Address], local: profile.ConnectionSettings | None, *, has_token: bool) -> bool:
    if local is not None:
        return local.servers[0].startswith("https:")
    return any(needs_tls(host, has_credential=has_token) for host, _ in servers)


def _tls(
    needs_ca_file: bool,
    tls: bool,
    ca_file: Path | None,
    cert_file: Path | None,
    key_file: Path | None,
    server_name: str | None,
) -> Tls | None:
    """Return the TLS settings with absolute paths, because the client may run in another directory."""
    if key_file and not cert_file:
        raise click.UsageError("--key-file needs --cert-file")
    if not (tls or ca_file or cert_file or server_name):
        return None
    with as_usage_error(ValueError):
        ca = ca_file or profile.resolve().ca_file or (needs_ca_file and ssl.get_default_verify_paths().cafile)
    if needs_ca_file and not ca:
        raise click.UsageError("cannot find the system's CA certificates; pass --ca-file")
    paths = [os.path.abspath(path) if path else "" for path in (ca, cert_file, key_file or cert_file)]
    for path in sorted(set(paths) - {""}):
        _warn_about_format(path)
    ca_path, cert_path, key_path = paths
    return Tls(ca_path, cert_path, key_path, (server_name or "").lower())


def _warn_about_format(path: str) -> None:
    """Warn about a PEM file that the client may reject. It reads the file itself, and is stricter than this program."""
    try:
        content = user_files.read_bytes(path)
    except user_files.InvalidFile:
        return  # it may be readable only by the client's user
    if content and not _PEM_START.search(content):
        remedy = "save it as UTF-8 with LF line endings, and without a byte order mark or indentation"
        output.warn(f"{path} is not plain PEM, so Envoy and gRPC may reject it; {remedy}")


def _local_settings(servers: Sequence[Address]) -> profile.ConnectionSettings | None:
    """Return the settings with which this host's clients reach the API on one of the servers' hosts, if any."""
    try:
        settings = profile.resolve()
    except ValueError:
        return None
    hosts = {host for host, _ in servers}
    if "localhost" in hosts:
        hosts.add("127.0.0.1")
    urls = tuple(url for url in settings.servers if urlsplit(url).hostname in hosts)
    return dataclasses.replace(settings, servers=urls) if urls else None


def _read_token(file: Path) -> str:
    with as_usage_error(user_files.InvalidFile, prefix="token file "):
        token = user_files.read_token(file)
    if not token:
        raise click.UsageError(f"the token file {file} is empty")
    return token


def _warn_about_exposure(connection: Connection, listen: Address, admin: Address | None) -> None:
    if not _is_loopback(listen):
        output.warn("--listen is not a loopback address: any client that reaches it can call every service")
    if admin and not _is_loopback(admin):
        output.warn("--admin is not a loopback address: any client that reaches it can stop Envoy and read its token")
    if connection.token and connection.tls is None and not all(map(_is_loopback, connection.servers)):
        output.warn("the token will cross the network unencrypted; pass --tls or --ca-file if the servers use TLS")


def _is_loopback(address: Address) -> bool:
    host = address[0]
    return host == "localhost" if model.is_host_name(host) else ip_address(host).is_loopback
