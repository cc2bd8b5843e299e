"""``discovery tokens``: manage API tokens. A token's secret is printed once, when it is created or rotated."""

import json
import os
import sys
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import click

from discovery.api.schema.responses.cluster import Cluster
from discovery.api.schema.responses.tokens import NewToken, RevokedToken, RotatedToken, Tokens, TokenView
from discovery.api.schema.responses.whoami import Whoami
from discovery.base import limits, model
from discovery.base.access import acl, host_tokens, join_token, token_lifecycle
from discovery.base.errors import InvalidInput, RegistryError
from discovery.base.naming.environments import namespace_in
from discovery.base.reserved_keys import catalog_names, sync_tokens
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.base.validation import name_rules
from discovery.cli.admin import helm_command
from discovery.cli.common import decoding, options, output, targets
from discovery.cli.common.command import Command, Group, as_usage_error, is_given
from discovery.cli.setup import join_tokens
from discovery.cli.setup.layout import Layout, rewrite
from discovery.client import http, profile
from discovery.client.http import API, Client, Response
from discovery.security import identity
lazy from discovery.base.config import default_files, loader
lazy from discovery.cli.setup import commands  # it is slow to load
lazy from discovery.supervisor import upgrade_status

PATH: Final = http.API + "tokens"
FILE: Final = "operator-token"
NAME_CHARS_MAX: Final = 63
_SHOWN_FIELDS: Final = ("token", "name", "allow", "expires")  # of a new token, whether created or rotated
NOT_APPLIED: Final = frozenset({HTTPStatus.SERVICE_UNAVAILABLE})  # the write had no effect
NO_TOKEN_FILE_HINT: Final = (
    "run this on a node's host and pass its --data-dir. A node writes the file only if it requires tokens "  # noqa: S105
    "(--http-anonymous is not operate). On any other node, run `discovery tokens create NAME --allow operate`"
)
_NO_RULE: Final = "at least one --allow is required, such as --allow read:default or --allow register:default/web"
WRONG_NODE_HINT: Final = f"{FILE} is valid only on the node that wrote it; pass that node's URL with --server"

allow_option = click.option(
    "--allow",
    multiple=True,
    metavar="RULE",
    help="Permission to grant (repeatable): read, register or operate. Limit it to services with "
    "register:NAMESPACE/SERVICE. read covers no keys, so add read:key:KEY for those; a trailing * is a wildcard. "
    "'register:default/NAME as consul' maps the name as the Consul API does. "
    "operate:alias:NAME or operate:alias:*.SUFFIX allows adding these aliases",
)
ttl_option = options.duration("--ttl", help="Lifetime of the token  [default: no expiry]")
login_option = click.option(
    "--login", is_flag=True, help="Print the `discovery login` command that gives a laptop or a CI host this token"
)


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery tokens bootstrap > operator.token   # on a node's host
  export DISCOVERY_TOKEN_FILE=$PWD/operator.token
  discovery tokens create web --allow register:default/web > web.token
  discovery tokens create prometheus --allow 'read:*' --ttl 365d > prometheus.token
  discovery tokens change web --allow register:default/web --allow 'read:key:config/web/*'
  discovery tokens rotate web > web.token.new   # the old secret works for another hour
  discovery tokens extend prometheus --ttl 365d
  discovery tokens join --edge --ttl 1h         # prints the command that adds a host
  discovery tokens kubernetes --export default  # prints the command that connects Kubernetes
  discovery tokens revoke web
  discovery tokens revoke "$(cat leaked.token)" # by its value""",
)
def tokens() -> None:
    """Create, list, rotate and revoke API tokens and join tokens."""


@tokens.command()
@click.option("--name", default="operator", show_default=True, help="Name of the new token")
@options.directory("--data-dir", help="Data directory of the node  [default: that of `discovery serve`]")
@options.client
def bootstrap(name: str, data_dir: Path | None, as_json: bool, client: Client) -> None:
    """Create an admin token on a node's host.

    Needs read access to the node's data directory, because it authenticates with the file operator-token there. Only
    that node accepts this token, so the request goes to it unless --server is given. The command works at any time,
    even if all other tokens are lost.
    """
    servers = client.servers
    token = client.token
    failover_on = NOT_APPLIED
    # Ignore a token from the environment: it may be the one that was revoked.
    is_local = not token or not is_given("token")
    if is_local:
        directory, token = _read_local_token(data_dir)
        failover_on = frozenset({HTTPStatus.UNAUTHORIZED})  # from any node other than the token's own
        if not is_given("servers"):
            servers = _local_urls(directory) or servers
    with Client(servers, token, client.timeout_s) as node:
        response = _post(node, {"name": name, "allow": ["operate"]}, failover_on)
        if response.status == HTTPStatus.UNAUTHORIZED and is_local:
            output.require_success(response, WRONG_NODE_HINT)
        if response.status >= HTTPStatus.CONFLICT and (reason := _no_leader_reason(node)):
            output.fail(f"cannot create a token: {reason}", hint="start the other nodes and check their --peer lists")
    _print_token(response, as_json)


def _read_local_token(data_dir: Path | None) -> tuple[Path, str]:
    """Return the data directory of the node on this host, and the local token in it."""
    directories = [data_dir] if data_dir else _default_data_dirs()
    for directory in directories:
        try:
            return directory, (directory / FILE).read_text("ascii").strip()
        except FileNotFoundError:
            continue
        except OSError as error:
            output.fail(f"cannot read {directory / FILE}: {error.strerror}; run this as the node's user or as root")
    output.fail(f"no {FILE} file in {' or '.join(map(str, directories))}", hint=NO_TOKEN_FILE_HINT)


def _default_data_dirs() -> list[Path]:
    """Return this user's data directory, and then root's, so that a user who has forgotten ``sudo`` learns of it."""
    # An error elsewhere in the file must not keep an operator from a token.
    config, _ = loader.load_with_errors(default_files.config_file(None, os.environ), os.environ, {})
    return list(dict.fromkeys((Path(config.data_dir), default_files.SYSTEM.data_dir)))


def _local_urls(data_dir: Path) -> list[str]:
    """Return the URLs of the node that runs on ``data_dir``, or none if its process is not visible from here.

    The advertised URL is the fallback for an HTTPS certificate that does not cover the listen address.
    """
    try:
        daemon = upgrade_status.find(data_dir)
    except RegistryError:
        return []
    return [url for url in dict.fromkeys((daemon.http, daemon.advertised_http)) if url]


def _no_leader_reason(node: Client) -> str:
    """Explain why the cluster has no leader. Return an empty string if it has one or its state is unknown."""
    cluster = decoding.read_optional(node, f"{API}cluster", Cluster)
    if cluster is None or cluster.leader:
        return ""
    state = "the cluster has no leader" if cluster.history else "the cluster has not formed yet"
    unreachable = ", ".join(member.id for member in cluster.members if not member.alive)
    return f"{state}; {cluster.node} cannot reach {unreachable}" if unreachable else state


@tokens.command()
@click.argument("name")
@allow_option
@ttl_option
@click.option(
    "--secret-file",
    type=options.UserPath(allow_dash=True),
    metavar="FILE",
    help="Import the secret in this file, or - for stdin, instead of generating one",
)
@login_option
@options.client
def create(
    name: str,
    allow: Sequence[str],
    ttl: float | None,
    secret_file: str | None,
    login: bool,
    as_json: bool,
    client: Client,
) -> None:
    """Create a token and print it.

    The token cannot be displayed again.
    """
    if not allow:
        raise click.UsageError(_NO_RULE)
    if login and secret_file is not None:
        raise click.UsageError("pass either --login or --secret-file, not both")
    body: dict[str, object] = {"name": name, "allow": list(allow), "ttl": ttl}
    if secret_file is not None:
        with as_usage_error(user_files.InvalidFile, option="--secret-file"):
            body["secret"] = user_files.read_token(secret_file, stdin=True)
    cluster = join_tokens.invitation(client) if login else None
    response = _post(client, body, NOT_APPLIED)
    if response.ok:
        _hint_at_consul_names(allow)
        _warn_of_folders(allow)
    if secret_file is None:
        _print_token(response, as_json, cluster)
        return
    token = decoding.decode(output.require_success(response), NewToken)
    # The caller has the secret, and the output may go to a log.
    shown = {field: value for field, value in decoding.document(response).items() if field != "token"}
    output.show(shown, f"imported token {token.name}", as_json)


def _warn_of_folders(allow: Sequence[str]) -> None:
    """Point out a rule such as ``read:key:app/``, which in Consul would be a prefix."""
    for text in allow:
        rule = acl.parse_rule(text)
        if rule is not None and rule.key is not None and rule.key.endswith("/") and f"{text}*" not in allow:
            remedy = f"for the keys below it, run `discovery tokens change` with --allow '{text}*'"
            output.warn(f"{text} covers only the one key with that name; {remedy}")


def _hint_at_consul_names(allow: Sequence[str]) -> None:
    """Point out the rules for a name such as ``my_db``, which the Consul API stores under another one."""
    granted = set(map(catalog_names.mapped_rule, allow))
    for text in allow:
        rule = acl.parse_rule(text)
        if rule is None or rule.namespace != catalog_names.NAMESPACE or rule.service.endswith("*"):
            continue
        for_consul = text + catalog_names.AS_CONSUL
        if catalog_names.mapped_rule(for_consul) not in granted:
            output.hint(f"if {rule.service} registers through the Consul API, the token needs --allow '{for_consul}'")


@tokens.command()
@click.option("--edge", is_flag=True, help="Create a token for edges, which cannot add a node")
@click.option(
    "--containers/--no-containers",
    default=None,
    help="Let the host register its containers  [default: only if the cluster has the container network]",
)
@click.option(
    "--environment",
    type=lambda text: commands.environment_name(text),
    metavar="NAME",
    help="Put the host in this environment, to which --namespace then refers",
)
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    metavar="NAME",
    help="Limit an edge's containers to this namespace (repeatable); a trailing * is a wildcard  [default: all]",
)
@options.duration("--ttl", help="Lifetime of the token  [default: 24h]")
@options.client
def join(
    edge: bool,
    containers: bool | None,
    environment: str | None,
    namespaces: Sequence[str],
    ttl: float | None,
    as_json: bool,
    client: Client,
) -> None:
    """Print the command that adds a host to the cluster.

    The join token in it works for any number of hosts until it expires or is revoked. A node's token gives full
    control of the cluster.
    """
    in_use = [] if containers is False else join_tokens.environments(client)
    has_network = bool(in_use)
    containers = containers or has_network
    if environment and not has_network:
        raise click.UsageError("--environment needs a cluster with the container network, and excludes --no-containers")
    if namespaces and not (edge and containers):
        raise click.UsageError("--namespace limits the containers of an edge, so it needs --edge and --containers")
    allowed = _container_namespaces(namespaces, environment or "") if containers else []
    systemd = join_tokens.uses_systemd(client)
    ttl_s = join_tokens.DEFAULT_TTL_S if ttl is None else ttl
    overlay = join_tokens.overlay_flags(client, environment) if containers else []
    token = join_tokens.create(client, "edge" if edge else "node", ttl_s, containers=allowed)
    if token.is_for_kubernetes and token.external:  # no node has a unit, but the edge's host needs one
        systemd = True
    if limitation := join_tokens.limitation(token):
        output.warn(limitation)
    command = join_tokens.command(token, systemd, overlay)
    expires = output.timestamp(token.expires)
    text = join_token.encode(token)
    shown = {"name": token.name, "role": token.role, "token": text, "command": command, "expires": expires}
    output.prepare_for_secret()
    output.show(shown, command, as_json)
    if not as_json:
        click.echo(f"valid until {expires}; to end it sooner, run `discovery tokens revoke {token.name}`", err=True)
    if any(in_use) and not environment:
        names = ", ".join(filter(None, in_use))
        output.hint(f"the host gets no environment. For one ({names}), run this command again with --environment NAME")


def _container_namespaces(values: Sequence[str], environment: str) -> list[str]:
    namespaces = [name.lower() for value in values for name in inputs.comma_list(value) or [""]]
    for name in namespaces:
        if name == PERMISSION_TARGET.namespace or acl.parse_rule(acl.CONTAINERS_PREFIX + name) is None:
            message = f"must be the name of a namespace other than system, and may end in * (got {name!r})"
            raise click.BadParameter(message, param_hint="--namespace")
    return [namespace_in(environment, name) for name in namespaces] or ["*"]


@tokens.command()
@click.argument("cluster", default="kubernetes")
@click.option(
    "--namespace", "-n", "imports", multiple=True, metavar="NS", help="Namespace to mirror (repeatable)  [default: all]"
)
@click.option("--export", "exports", multiple=True, metavar="NS", help="Namespace to write to Kubernetes (repeatable)")
@click.option("--image", metavar="IMAGE", help="Image for the sync, such as registry.example.com/discovery:v1")
@ttl_option
@options.client
def kubernetes(
    cluster: str,
    imports: Sequence[str],
    exports: Sequence[str],
    image: str | None,
    ttl: float | None,
    as_json: bool,
    client: Client,
) -> None:
    """Print the Helm command that connects Kubernetes.

    The command installs only the sync, with a new token named sync-CLUSTER. Each Kubernetes cluster needs its own name;
    the default is kubernetes.
    """
    cluster = _label(cluster, "CLUSTER")
    name = sync_tokens.NAME_PREFIX + cluster
    imports = _namespaces(imports, "--namespace")
    exports = _namespaces(exports, "--export")
    image_values = {} if image is None else helm_command.image_values(image)
    invitation = join_tokens.invitation(client)
    if invitation.is_for_kubernetes and not invitation.external:
        output.warn(
            "the nodes run in Kubernetes, so another cluster cannot reach them. Set their chart's values "
            f"`service.type` and `externalURL`, and then run `discovery tokens rotate {name} --login`"
        )

    allow = sync_tokens.rules(cluster, imports, exports)
    response = _post(client, {"name": name, "allow": allow, "ttl": ttl}, NOT_APPLIED)
    if response.status == HTTPStatus.CONFLICT:
        hint = (
            "another Kubernetes cluster needs its own name: run `discovery tokens kubernetes NAME`. "
            f"For the same one, `discovery tokens rotate {name} --login` prints a new value for sync.token"
        )
        output.require_success(response, hint)
    body = decoding.decode(output.require_success(response), NewToken)

    token = join_tokens.login_command(invitation, body.token, body.expires).split()[-1]
    command = helm_command.install(image_values, cluster, imports, exports, token)
    shown = {"name": name, "allow": body.allow, "expires": body.expires, "token": token, "command": command}
    output.prepare_for_secret()
    output.show(shown, command, as_json)
    if image is None:
        output.hint("add your image to this command: --set image.repository=REGISTRY/discovery --set image.tag=TAG")
    if not exports:
        readable = ",".join(imports) or "default"
        output.hint(f"to let pods find the registry's services, add --set-string 'sync.export={{{readable}}}'")


def _namespaces(values: Sequence[str], parameter: str) -> list[str]:
    """Return the distinct names. An empty value is an error, because no names would mean all namespaces."""
    names = [name for value in values for name in inputs.comma_list(value) or [""]]
    return list(dict.fromkeys(_label(name, parameter) for name in names))


def _label(text: str, parameter: str) -> str:
    name = inputs.name(text)
    if not model.is_label(name):
        raise click.BadParameter(f"{text!r} {name_rules.LABEL_RULE}", param_hint=parameter)
    return name


@tokens.command()
@click.argument("name")
@options.duration("--overlap", default="1h", help="How long the old secret keeps working")
@options.duration("--ttl", none=True, help="New lifetime of the token, or none  [default: as long as before]")
@login_option
@options.client
def rotate(name: str, overlap: float, ttl: float | str | None, login: bool, as_json: bool, client: Client) -> None:
    """Give a token a new secret and print it.

    The overlap starts once the new secret has been printed. If that output is lost, repeat the command; the secret
    that clients have keeps working until its own overlap ends. If this command or the client profile uses the token,
    its token file is updated. A token that a host got from init or join can be rotated only on that host.
    """
    if overlap * 1000 > limits.TOKEN_TTL_MS_MAX:
        raise click.BadParameter("must be at most 100 years", param_hint="--overlap")
    path = _action_path(client, name, "rotate")
    _refuse_other_host(client, name.lower())
    cluster = join_tokens.invitation(client) if login else None
    response = _post(client, {"overlap": None, **_ttl(ttl)}, NOT_APPLIED, path)
    token = decoding.decode(output.require_success(response), RotatedToken)
    _print_token(response, as_json, cluster)
    _update_files(token)
    if token.is_own:
        client.token = token.token
    response = client.write("POST", http.path("tokens", name, "retire"), {"overlap": overlap})
    hint = f"the new secret works, but so does the old one; run `discovery tokens extend {name} --overlap TIME`"
    output.note(_describe(decoding.decode(output.require_success(response, hint), TokenView)))


@tokens.command()
@click.argument("name")
@options.duration("--ttl", none=True, help="Time from now until the token expires, or none")
@options.duration("--overlap", help="Time from now until the old secrets of a rotation expire; 0 ends them at once")
@options.client
def extend(name: str, ttl: float | str | None, overlap: float | None, as_json: bool, client: Client) -> None:
    """Postpone the expiry of a token, and keep its secret.

    A token that expires later than --ttl, or never, stays as it is.
    """
    if not (body := _ttl(ttl) | ({} if overlap is None else {"overlap": overlap})):
        raise click.UsageError("--ttl or --overlap is required, such as --ttl 30d")
    response = decoding.write(client, "POST", _action_path(client, name, "extend"), body)
    output.show(decoding.document(response), _describe(decoding.decode(response, TokenView)), as_json)


@tokens.command()
@click.argument("name")
@allow_option
@options.client
def change(name: str, allow: Sequence[str], as_json: bool, client: Client) -> None:
    """Replace the rules of a token.

    Its secret stays valid, so its programs need no new file. Their open watches and blocking queries end once with 401.
    """
    if not allow:
        raise click.UsageError(_NO_RULE)
    response = decoding.write(client, "POST", _action_path(client, name, "rules"), {"allow": list(allow)})
    token = decoding.decode(response, TokenView)
    _hint_at_consul_names(allow)
    _warn_of_folders(allow)
    output.show(decoding.document(response), f"token {token.name} now allows {', '.join(token.allow)}", as_json)


def _action_path(client: Client, name: str, action: str) -> str:
    """Return the path of an action on a token. A whole token must not get into a path, which is logged."""
    if token_lifecycle.name_of(name) != name:
        raise click.BadParameter("must be the token's name, the text before its first ~ or dot", param_hint="NAME")
    if not _is_name(client, name):
        output.fail("no token has this name; see `discovery tokens list`")
    return http.path("tokens", name, action)


def _ttl(ttl: float | str | None) -> dict[str, object]:
    return {} if ttl is None else {"ttl": None if ttl == "none" else ttl}


def _describe(token: TokenView) -> str:
    expiry = f"expires at {token.expires}" if token.expires else "never expires"
    overlap = _overlap(token)
    return f"token {token.name} {expiry}" + (f"; old secrets work {overlap}" if overlap else "")


def _overlap(token: TokenView) -> str | None:
    ends = dict.fromkeys(old.expires or "the rotation is finished" for old in token.old_secrets)
    return f"until {' and '.join(ends)}" if ends else None


def _post(client: Client, body: object, failover_on: frozenset[int], path: str = PATH) -> Response:
    """Request a new token.

    ``failover_on`` may contain only statuses that guarantee that no token was created, because a repeated request would
    not return the secret.
    """
    if sys.stdout is None:
        output.fail("stdout is closed, so the new secret would be lost")
    return client.send("POST", path, json.dumps(body).encode(), failover_on=failover_on)


def _print_token(response: Response, as_json: bool, cluster: join_token.JoinToken | None = None) -> None:
    """Print a new token. With ``cluster``, print the command that logs in with it."""
    token = decoding.decode(output.require_success(response), NewToken)
    shown = {field: value for field, value in decoding.document(response).items() if field in _SHOWN_FIELDS}
    text = token.token
    if cluster is not None:
        text = join_tokens.login_command(cluster, token.token, token.expires)
        shown["command"] = text
    output.prepare_for_secret()
    output.show(shown, text, as_json)


@tokens.command("list")
@options.client
def show(as_json: bool, client: Client) -> None:
    """List the tokens, without their secrets."""
    response = _get_tokens(client)
    rows = map(_row, decoding.decode(response, Tokens).tokens)
    table = output.table(("NAME", "ALLOW", "CREATED", "EXPIRES", "OVERLAP", "CREATOR"), rows)
    output.show(decoding.document(response), table, as_json)


def _get_tokens(client: Client) -> Response:
    return decoding.get(client, PATH, limit=10000)


def _row(token: TokenView) -> tuple[object, ...]:
    state = token.state
    expires = (token.expires or "never") + ("" if state == "valid" else f" ({state})")
    return token.name, ", ".join(token.allow), token.created, expires, _overlap(token), token.creator


@tokens.command()
@click.argument("name")
@options.client
def revoke(name: str, as_json: bool, client: Client) -> None:
    """Revoke a token.

    NAME is a name from `discovery tokens list`, or the value of a token, a join token or a login token. Hosts that have
    joined are not affected. Mesh identities that the token obtained stay valid for up to 72 hours, so after a leak,
    also remove its services from the allow_from of others.
    """
    prefixes = ("discovery-node-", "discovery-edge-", "discovery-login-", "discovery join", "discovery login")
    if name.strip().startswith(prefixes) and len(name) > NAME_CHARS_MAX:
        try:
            name = join_tokens.parse(name).name
        except InvalidInput as error:
            output.fail(error.detail, code=2)
    revoked: str | None = name
    if _is_name(client, name):
        decoding.write(client, "DELETE", http.path("tokens", name))
    else:
        response = decoding.write(client, "POST", f"{API}revocations", {"token": name})
        revoked = decoding.decode(response, RevokedToken).name
        output.note(f"revoked the token {revoked}" if revoked else "the token is revoked")
    if as_json:
        output.print_json({"revoked": revoked})
    note_lasting_identities()


def note_lasting_identities() -> None:
    """Say what the revocation of a token does not end."""
    output.hint(
        f"mesh identities that a revoked token obtained stay valid for up to {identity.LIFETIME_S / 3600:g} hours. "
        "After a leak, remove its services from the allow_from of others: `discovery service set NAME --allow-from ...`"
    )


def _is_name(client: Client, text: str) -> bool:
    """Return whether a text is certainly no secret. Proxies log the path of a request."""
    if not token_lifecycle.may_be_secret(text):
        return True
    return any(token.name == text.lower() for token in decoding.decode(_get_tokens(client), Tokens).tokens)


def _refuse_other_host(client: Client, name: str) -> None:
    """Exit with 1 if ``init`` or ``join`` gave a token to another host, which a rotation would lock out."""
    for file in filter(None, (options.connection_settings().token_file, _profile_file())):
        if _holds(file, name) and os.path.exists(Layout(file.parent, Path()).config):
            return
    if not any(host_tokens.is_host_token(name, rules) for rules in (host_tokens.EDGE_RULES, host_tokens.NODE_RULES)):
        return
    tokens = decoding.decode(_get_tokens(client), Tokens).tokens
    if not any(token.name == name and host_tokens.is_host_token(name, token.allow) for token in tokens):
        return
    if host_tokens.is_of_edge(name):
        how = "with an operator's token in --token-file"
    elif any(
        host_tokens.of_node(member.id) == name for member in decoding.read(client, f"{API}cluster", Cluster).members
    ):
        how = "as the user who set it up"
    else:  # a person's token
        return
    output.fail(
        f"cannot rotate {name} here: it belongs to another host, which would not get the new secret",
        hint=f"run this command on that host, {how}. To end the secret from here, run "
        f"`discovery tokens revoke {name}`, then repeat `discovery join` on that host",
    )


def _profile_file() -> Path | None:
    hidden = (profile.TOKEN_VARIABLE, profile.TOKEN_FILE_VARIABLE, profile.JWT_FILE_VARIABLE)
    environ = {variable: value for variable, value in os.environ.items() if variable not in hidden}
    return profile.resolve(options.connection_settings().servers, environ=environ).token_file


def _update_files(token: RotatedToken) -> None:
    """Update the files that hold an old secret of a token that was just rotated. Exit with 1 if that fails."""
    name = token.name
    own_file = options.connection_settings().token_file
    files = [own_file] if token.is_own and own_file else []
    if (in_profile := _profile_file()) and _holds(in_profile, name):
        files.append(in_profile)
    if token.is_own and not own_file:
        output.warn(f"${profile.TOKEN_VARIABLE} holds the old secret; set it to the new one before the overlap ends")
    for file in dict.fromkeys(file.resolve() for file in files):
        try:
            rewrite(file, token.token + "\n")
        except OSError as error:
            output.fail(
                f"cannot write the new secret to {file}: {error.strerror}. The old secret keeps working",
                hint=f"put the printed token there, then run `discovery tokens extend {name} --overlap TIME`",
            )
        output.note(f"wrote the new secret to {file}")


def _holds(file: Path, name: str) -> bool:
    try:
        return token_lifecycle.name_of(user_files.read_token(file)) == name
    except user_files.InvalidFile:
        return False


@click.command(cls=Command)
@options.service_argument("service", required=False)
@options.namespace
@options.client
def whoami(service: str | None, namespace: str, as_json: bool, client: Client) -> None:
    """Show the token in use and what it may do.

    With SERVICE, also shows the permissions on that service. Draining its instances needs register, and changing its
    settings or its split needs operate.
    """
    path = http.with_query(http.path("whoami"), {"services": service and str(targets.service(service, namespace))})
    response = client.get(path)
    body = decoding.decode(output.require_success(response), Whoami)
    token = body.name or output.token_note() or "none sent or checked"
    rows: list[tuple[str, object]] = [("server", response.server), ("token", token)]
    if body.name:
        rows += [("file", options.connection_settings().token_file), ("rules", ", ".join(body.allow))]
        rows += [("expires", body.expires or "never")]
    scopes = {"everything": body.everywhere, **body.services}
    rows += [(f"on {scope}", ", ".join(granted) or "no permission") for scope, granted in scopes.items()]
    output.show(decoding.document(response), output.fields(rows), as_json)
