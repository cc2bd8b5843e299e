"""``discovery login``: write a client profile from one token, on a host that runs no daemon."""

import os
import shlex
from pathlib import Path
from typing import Final

import click
import msgspec

from discovery.base.access import trust
from discovery.base.access.join_token import JoinToken
from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import check_tls_option
from discovery.base.system import atomic_file, user_files
from discovery.cli.common import output
from discovery.cli.common.command import Command, as_usage_error
from discovery.cli.setup import join_tokens, remote
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import set_aside
from discovery.client import known_cluster, profile
from discovery.client.servers import InvalidServer, server_url, split_servers

VARIABLE: Final = "DISCOVERY_LOGIN_TOKEN"
OVERRIDES: Final = (
    profile.SERVER_VARIABLE,
    profile.TOKEN_VARIABLE,
    profile.TOKEN_FILE_VARIABLE,
    profile.JWT_FILE_VARIABLE,
    client_tls.CA_VARIABLE,
)
EPILOG: Final = f"""\b
On a node, create a token with the rules and the lifetime that you choose:
  discovery tokens create alice --allow operate --ttl 30d --login

\b
On the laptop or CI host, paste the command that it prints:
  discovery login discovery-login-...
  discovery login - < login.token              # keeps the token out of the process list

Without TOKEN or --token-file, the token is ${VARIABLE}. The profile is ${profile.VARIABLE}, or else
~/.config/discovery/client.toml. It follows the members and the CA whenever a command or a Python client uses it."""


@click.command(cls=Command, epilog=EPILOG, option_sections={})
@click.argument("token", required=False)
@click.option("--token-file", metavar="FILE", help="File with the login token; - is stdin")
@click.option(
    "--server",
    "servers",
    multiple=True,
    metavar="URL",
    help="Server to use before the members, such as a TCP load balancer (repeatable)",
)
def login(token: str | None, token_file: str | None, servers: tuple[str, ...]) -> None:
    """Give this user a client profile for a cluster.

    Verifies the cluster against the CA that TOKEN pins, and writes the profile, a CA file and a token file.
    """
    parsed = join_tokens.read(token, token_file, VARIABLE, is_login=True)
    preferred = tuple(map(_secure_url, split_servers(servers)))
    chosen = os.environ.get(profile.VARIABLE, "").strip()
    try:
        path = user_files.expand(chosen or profile.user_path())
        kept = log_in(msgspec.structs.replace(parsed, servers=(*preferred, *parsed.servers)), path, preferred)
        written = profile.read(path)
    except SetupError as error:
        output.fail(str(error), hint=error.hint)
    except (OSError, ValueError) as error:
        output.fail(f"cannot write the profile: {error}", hint="fix the cause, then run this command again")
    rows = [("servers", ", ".join(written.servers)), ("profile", path), *(("renamed", file) for file in kept)]
    click.echo(f"logged in as {output.row([parsed.name])}\n{output.fields(rows)}")
    if (found := profile.find()) is None or user_files.expand(found) != path:
        click.echo(f"\nTo use this profile, run: export {profile.VARIABLE}={shlex.quote(str(path))}")
    for name in filter(os.environ.get, OVERRIDES):
        output.warn(f"{name} is set and takes precedence over the profile")


def _secure_url(text: str) -> str:
    reason = "the login token"  # it pins the cluster's CA
    with as_usage_error(InvalidServer, option="'--server'"):
        url = server_url(text, tls_option=reason)
        check_tls_option([url], reason)
    return url


def log_in(token: JoinToken, path: Path, preferred: tuple[str, ...] = ()) -> list[Path]:
    """Write a profile and its files once the cluster has accepted the token. Return the files that were set aside.

    A profile for the same cluster keeps its servers and its other CAs.

    Raises:
        SetupError: the cluster cannot be verified or refuses the token. No file has changed.
        OSError, ValueError: a file cannot be written.
    """
    pinned, server = remote.fetch_pinned_ca(token)
    bundle, members = remote.Remote(token, pinned, server).describe()
    ca_file, token_file = profile.login_files(path)
    previous = _profile_of_cluster(path, bundle)
    path.parent.mkdir(parents=True, exist_ok=True)
    kept = []
    if previous is None or (previous.ca_file, previous.token_file) != (ca_file, token_file):
        ca = user_files.read_bytes(previous.ca_file) if previous and previous.ca_file else b""
        kept = [file for file in map(set_aside, (path, ca_file, token_file)) if file]
        known_cluster.record_path(ca_file).unlink(missing_ok=True)
        atomic_file.write(ca_file, ca, atomic_file.PUBLIC)
    known = known_cluster.update(ca_file, members, bundle)
    atomic_file.write(token_file, f"{token.secret}\n".encode(), atomic_file.PRIVATE)
    reachable = known.members or token.servers
    if server == token.external or server in known.external:  # this host may reach no member
        preferred = (*preferred, server)
        reachable = ()
    others = previous.servers if previous else reachable
    servers = tuple(dict.fromkeys((*preferred, *others)))
    current = profile.Profile(servers, ca_file, token_file)
    if current != previous:
        profile.write(path, current)
    return kept


def _profile_of_cluster(path: Path, bundle: trust.Bundle) -> profile.Profile | None:
    """Return the existing profile if its CA file shows that it is for the same cluster."""
    try:
        previous = profile.read_as_written(path)
        ca = user_files.read_pem(previous.ca_file) if previous.ca_file else ""
        is_same = set(trust.fingerprints(ca)) & set(trust.fingerprints(bundle.trusted + bundle.former))
    except ValueError:
        return None
    return previous if is_same else None
