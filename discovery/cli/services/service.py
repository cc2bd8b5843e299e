"""``discovery service``: show, change and delete the settings of a service, and split its traffic."""

import shlex
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import click
import msgspec
lazy from click.shell_completion import CompletionItem

from discovery.api.schema.responses.services import ServiceView
from discovery.base import limits, service_settings
from discovery.base.access import mesh
from discovery.base.model import REPLICATED
from discovery.base.syntax import inputs
from discovery.base.traffic import selection
from discovery.cli.common import callers, decoding, options, output, targets
from discovery.cli.common.command import CONNECTION_SECTION, Group
from discovery.cli.explain import copies
from discovery.cli.services import listing, split
from discovery.client import http
from discovery.client.instance import Instance
from discovery.client.problem import format_problem
from discovery.client.service_names import Service
lazy from discovery.api.schema.responses.instances import Instances
lazy from discovery.api.schema.responses.outages import Outages
lazy from discovery.cli.services import local_promotion

ATTEMPTS_MAX: Final = 10
ADDRESS_POLLS_MAX: Final = 20
ADDRESS_POLL_S: Final = 0.1
_READ_ONLY: Final = (
    "namespace",
    "name",
    "address",
    "address_obstacle",
    "instances",
    "ready",
    "braked",
    "created_revision",
    "revision",
    "dns",
    "notes",
)
_SINGULARS: Final = {"virtual_ips": "virtual_ip", "ports": "port", "aliases": "alias"}  # an option takes one item
_UNSET_NAMES: Final = {
    "all": "all",
    **{singular: name for name, singular in _SINGULARS.items()},
    **{name: name for name in service_settings.BY_NAME},
}


class _Tiers(click.ParamType[Any]):
    """Locality tiers, separated by commas."""

    name = "tiers"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the list of tiers."""
        tier = options.Choice(selection.TIERS)
        return [tier.convert(word, param, ctx) for word in inputs.comma_list(value) or [value]]

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Complete the last tier of the list."""
        given, comma, last = incomplete.rpartition(",")
        return [CompletionItem(given + comma + tier) for tier in selection.TIERS if tier.startswith(last)]


def _join_tiers(ctx: click.Context, param: click.Parameter, lists: tuple[list[str], ...]) -> tuple[str, ...]:
    return tuple(tier for tiers in lists for tier in tiers)


def _parse_sites(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Return the sites of all ``--failover`` options, each of which may be a list. The server validates the names."""
    lists = [inputs.comma_list(value) for value in values]
    if not all(lists):
        raise click.BadParameter("must name a site; to turn failover off, use --unset failover")
    return tuple([site.lower() for names in lists for site in names])


def _parse_callers(values: Iterable[str], namespace: str) -> list[str]:
    """Return the entries of all ``--allow-from`` options, each of which may be a list."""
    lists = [inputs.comma_list(value) for value in values]
    if not all(lists):
        raise click.UsageError("--allow-from must name a service; to refuse all callers, use --unset allow-from")
    entries = {text: mesh.qualify(text, namespace) for texts in lists for text in texts}
    for text, entry in entries.items():
        if rule := mesh.caller_rule(entry):
            raise click.UsageError(f"--allow-from {text!r} {rule}")
    return list(entries.values())


_OPTION_SYNTAX: Final[Mapping[str, Mapping[str, Any]]] = {
    "type": {"type": options.Choice(("headless", "virtual", "external"))},
    "virtual_ips": {"multiple": True, "metavar": "IP"},
    "ports": {"multiple": True, "type": options.port, "metavar": "NAME=N"},
    "external_name": {"metavar": "NAME"},
    "min_healthy": {"type": click.FloatRange(0, 1), "metavar": "FRACTION"},
    "prefer": {"multiple": True, "type": _Tiers(), "metavar": "TIERS", "callback": _join_tiers},
    "prefer_min": {"type": click.IntRange(1), "metavar": "N"},
    "failover": {"multiple": True, "metavar": "SITE", "callback": _parse_sites},
    "aliases": {"multiple": True, "metavar": "NAME"},
    "allow_from": {"multiple": True, "metavar": "SERVICE"},
}
"""The arguments of ``click.option`` for the settings whose kind does not determine them."""


_service_options: Final = options.combined(options.service_argument("name", metavar="SERVICE"), options.namespace)


def _flag(setting: service_settings.Setting) -> str:
    return "--" + _SINGULARS.get(setting.name, setting.name).replace("_", "-")


def _setting_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each setting. ``split`` and ``active_host`` have commands instead."""
    for setting in reversed(service_settings.SETTINGS):  # as decorators apply
        flags = [_flag(setting)]
        if setting.name == "ports":
            flags.append("-p")
        if setting.name in _OPTION_SYNTAX:
            syntax = _OPTION_SYNTAX[setting.name]
        elif setting.kind == "integer" and setting.bounds:
            syntax = {"type": click.IntRange(*setting.bounds), "metavar": "N"}
        elif setting.kind == "duration":
            syntax = {"type": options.seconds, "metavar": "TIME"}
        elif setting.kind == "flag":
            flags = [f"{flags[0]}/--no-{flags[0].removeprefix('--')}"]
            syntax = {"default": None}
        else:
            continue
        command = click.option(*flags, setting.name, help=setting.help, **syntax)(command)
    return command


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery service show web
  discovery service set web --min-healthy 0.5 --brake-timeout 2m
  discovery service set web --unset min-healthy
  discovery service set web --prefer zone,region --alias www.corp.internal
  discovery service set web --failover east --failover west
  discovery service set api --allow-from web --allow-from 'ops/*'
  discovery service split web v1=90 v2=10
  discovery service set web.shop --replicated
  discovery service promote db.shop --host n3
  discovery service set db --type external --external-name db.example.net
  discovery service delete db""",
)
def service() -> None:
    """Shift a service's traffic, or manage its settings."""


@service.command()
@_service_options
@options.consistency
@options.client
def show(name: str, namespace: str, consistency: str | None, as_json: bool, client: http.Client) -> None:
    """Show a service's settings, instance counts and address."""
    target = targets.service(name, namespace)
    response = client.get(http.with_query(target.path(), {"consistency": consistency}))
    is_missing = response.status == HTTPStatus.NOT_FOUND
    hint = listing.environment_hint(client, target.namespace) if is_missing else ""
    view, document = decoding.decode_both(output.require_success(response, hint), ServiceView)
    output.show(document, _describe(view), as_json)


@service.command(
    "set",
    option_sections={
        "Selection policy": [_flag(rule) for rule in service_settings.RULES],
        "Eviction brake": ("--min-healthy", "--brake-timeout"),
        "Write options": ("--force", "--if-revision", "--visible"),
        **CONNECTION_SECTION,
    },
)
@_service_options
@_setting_options
@click.option(
    "--replicated", is_flag=True, help="Give calls to the instances of every host, not only of one active host"
)
@click.option(
    "--unset",
    multiple=True,
    type=options.Choice(tuple(_UNSET_NAMES)),
    metavar="SETTING",
    help="Return a setting, such as dns-ttl, or all to the default (repeatable)",
)
@click.option(
    "--force",
    is_flag=True,
    help="Set the callers of a service that does not exist yet, or replicate one that has a standby",
)
@options.if_revision
@options.visible
@options.client
def set_(
    name: str,
    namespace: str,
    replicated: bool,
    unset: tuple[str, ...],
    force: bool,
    if_revision: int | None,
    visible: str | None,
    as_json: bool,
    client: http.Client,
    **values: Any,
) -> None:
    """Change the given settings of a service, and keep the others.

    The write is a compare-and-swap that is retried, so a concurrent change to another setting is not lost.
    """
    target = targets.service(name, namespace)
    changes = {setting: value for setting, value in values.items() if value is not None and value != ()}
    if replicated:
        changes["active_host"] = REPLICATED
    removed = {_UNSET_NAMES[setting] for setting in unset}
    if not changes and not removed:
        raise click.UsageError("give at least one setting to change, or --unset")
    if both := sorted(removed & set(changes) - {"aliases"}):  # for those, both together replace the list
        raise click.UsageError(f"{both[0]} cannot be both set and unset")
    if "prefer" in removed:
        removed.add("prefer_min")  # it is invalid without prefer
    if "allow_from" in changes:
        changes["allow_from"] = _parse_callers(values["allow_from"], target.namespace)
    changes |= {kept.name: kept.default for kept in service_settings.KEPT_IF_OMITTED if kept.name in removed}
    may_create = force or "allow_from" not in changes  # after a typo, the real service would keep its callers
    before, after = _update(
        client, target, changes, removed, if_revision, visible, may_create=may_create, force=force and replicated
    )
    if changes.get("service_address"):
        after = _await_address(client, target, after)
    output.show(after.document, _describe(after.view), as_json)
    output.print_notes(after.view.notes)
    if replicated and not before:
        output.warn(f"{target} did not exist. If you meant another service, run `discovery service delete {target}`")
    if values["allow_from"]:
        _note_lost_callers(target, before.allow_from if before else (), after.view.allow_from)


def _clearing(document: decoding.Document) -> decoding.Document:
    """Return the values that clear those settings of a service that a write would otherwise keep.

    The active host stays, because without it the calls would go to every copy.
    """
    kept = (setting for setting in service_settings.KEPT_IF_OMITTED if setting.name != "active_host")
    return {setting.name: setting.default for setting in kept if not setting.is_default(document.get(setting.name))}


def _await_address(
    client: http.Client, target: Service, written: decoding.Decoded[ServiceView]
) -> decoding.Decoded[ServiceView]:
    """Wait briefly for the leader to allocate a service's address, because the next command may resolve the name."""
    for _ in range(ADDRESS_POLLS_MAX):
        if written.view.address and written.view.address_obstacle != "off":
            return written
        time.sleep(ADDRESS_POLL_S)
        current = decoding.read(client, target.path(), ServiceView)
        allocated = {"address": current.address, "address_obstacle": current.address_obstacle}
        written = decoding.Decoded(msgspec.structs.replace(written.view, **allocated), written.document | allocated)
    output.note(f"{target} has no service address yet; `discovery explain {target}` says why")
    return written


def _note_lost_callers(target: Service, before: Sequence[str], after: Sequence[str]) -> None:
    """Name the callers that a new list no longer admits, because the user may have meant to add to the old one."""
    if lost := [entry for entry in before if mesh.admitting_entry(after, entry) is None]:
        command = f"discovery service set {target} --allow-from {shlex.quote(','.join([*after, *lost]))}"
        output.note(f"removed {', '.join(lost)} from allow_from; to allow the old and the new callers, run: {command}")


@service.command(
    "split",
    epilog="""\b
Examples:
  discovery service split web v1=90 v2=10        # canary
  discovery service split web blue=0 green=100   # blue/green
  discovery service split web                    # show the split
  discovery service split web --clear""",
)
@options.service_argument("name", metavar="SERVICE")
@click.argument("pairs", nargs=-1, metavar="[TAG=PERCENT]...")
@options.namespace
@click.option("--clear", is_flag=True, help="Remove the split, so that all ready instances get traffic")
@click.option("--force", is_flag=True, help="Give a share to a tag that no instance has, even if that looks mistyped")
@options.consistency
@options.if_revision
@options.visible
@options.client
def split_(
    name: str,
    pairs: tuple[str, ...],
    namespace: str,
    clear: bool,
    force: bool,
    consistency: str | None,
    if_revision: int | None,
    visible: str | None,
    as_json: bool,
    client: http.Client,
) -> None:
    """Show or change how the traffic of a service is divided among tags.

    The shares must add up to 100, and replace the previous ones. An instance without a share gets no traffic while one
    with a share is ready. The share of a tag without a ready instance goes to the other tags. `discovery instances
    SERVICE` shows the tags.
    """
    if "=" in name:
        raise click.UsageError(f"{name!r} is not a service: the service comes first, as in `split web v1=90 v2=10`")
    if clear and pairs:
        raise click.UsageError("give either shares or --clear")
    if if_revision is not None and not clear and not pairs:
        raise click.UsageError("--if-revision needs shares or --clear")
    target = targets.service(name, namespace)
    shares = split.parse(pairs) if pairs else {}
    instances = None
    if pairs and not force:
        instances = _instances(client, target, "the split is unchanged, because listing the instances failed")
        if reason := split.mistyped_tag(shares, instances):
            output.fail(reason, hint="nothing has changed; correct the tag, or pass --force")
    before: ServiceView | None
    if not pairs:  # also before --clear, which must not create a service
        before = view = decoding.read(
            client, target.path(), ServiceView, consistency="strong" if clear else consistency
        )
    if pairs or clear:
        changes, removed = ({"split": shares}, ()) if pairs else ({}, ("split",))
        before, (view, _) = _update(client, target, changes, removed, if_revision, visible)
    report = split.SplitEffect([], [])
    if view.split:
        if instances is None:  # with --force, a long list cannot delay a rollback
            instances = _instances(
                client, target, f"{'the split is set, but ' if pairs else ''}listing the instances failed"
            )
        report = split.report(str(target), view, instances)
    _print_split(target, view, report, as_json)
    previous = before.split if before else {}
    if previous != view.split and (report.warnings or clear or sys.stderr.isatty()):
        output.note(f"the split has changed; to undo that, run: {split.command_line(str(target), previous)}")


@service.command()
@_service_options
@click.option("--host", default="", help="The host whose instances get the calls from now on")
@click.option(
    "--force", is_flag=True, help="Go ahead although the former host does not confirm, or the copy does not run"
)
@click.option("--local", is_flag=True, help="As root, serve this host's copy although the cluster has no leader")
@click.option(
    "--config-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="With --local, the directory of this host's configuration  [default: /etc/discovery]",
)
@options.yes
@options.if_revision
@options.client
def promote(
    name: str,
    namespace: str,
    host: str,
    force: bool,
    local: bool,
    config_dir: Path | None,
    yes: bool,
    if_revision: int | None,
    as_json: bool,
    client: http.Client,
) -> None:
    """Give all calls of a service to its copy on one host.

    The copies on other hosts become inactive, and their connections are reset. Nothing else moves the service, not
    even the death of its host. The command does not touch the program: make a standby database a primary first.

    The new copy gets calls only after the former host has confirmed that its own refuses them. Without that, the
    promotion is undone after 7 s. With --force, the neighbors of the former host's copy can call it
    until that host hears of the change.

    With --local, nothing stops the other copies, so the command warns and asks. If the returning cluster names another
    active host, no copy gets calls until you promote one.
    """
    target = targets.service(name, namespace)
    host = host.strip().lower()
    if local:
        host = local_promotion.promote(target, host, config_dir, yes)
        text = f"{target} is active on {host}, for the callers there, until the cluster returns"
        output.show({"namespace": target.namespace, "name": target.name, "active_host": host}, text, as_json)
        return
    if not host:
        raise click.UsageError("name the host with --host, or use --local on it while the cluster has no leader")
    if host == REPLICATED:
        raise click.UsageError(
            f"--host must name one host; for replicas, run `discovery service set {target} --replicated`"
        )
    _require_leader(client, target, host)
    listing.hint_if_unknown(client, target)
    before, (view, document) = _update(
        client, target, {"active_host": host}, (), if_revision, None, may_create=False, force=force
    )
    former_host = before.active_host if before else None
    output.show(document, f"{target} is active on {host}", as_json)
    output.print_notes(view.notes)
    if not view.ready:
        output.warn(f"no instance on {host} is ready, so calls fail; see `discovery explain {target}`")
    if former_host != host and (force or view.instances > view.ready):
        output.note(copies.STILL_RUNS)
        if force:
            output.note("On a host that cannot be reached, its neighbors can call it until that host hears of this.")
    if former_host != host:
        callers.note_affected(client, [target])


def _require_leader(client: http.Client, target: Service, host: str) -> None:
    """Exit with 1 if a promotion cannot be written, and name the other way."""
    response = client.get(f"{target.path()}?consistency=strong")
    if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
        hint = f"if the cluster cannot come back soon, run `discovery service promote {target} --local` on {host}"
        output.fail(format_problem(response), hint=hint)


def _update(
    client: http.Client,
    target: Service,
    changes: Mapping[str, Any],
    removed: Collection[str],
    if_revision: int | None,
    visible: str | None,
    *,
    may_create: bool = True,
    force: bool = False,
) -> tuple[ServiceView | None, decoding.Decoded[ServiceView]]:
    """Change and remove settings with compare-and-swap. Return the service before (if it existed) and after."""
    path = target.path()
    for _ in range(ATTEMPTS_MAX if if_revision is None else 1):
        response = client.get(f"{path}?consistency=strong")
        current = None
        stored: decoding.Document = {}  # it also has the settings that only a newer server knows, which must stay
        if response.status != HTTPStatus.NOT_FOUND:
            current, stored = decoding.decode_both(output.require_success(response), ServiceView)
        if not (current or may_create):
            hint = "correct the name" + (
                ", or add --force before its first instance" if "allow_from" in changes else ""
            )
            output.fail(f"{target} does not exist", hint=hint)
        if "aliases" in changes and {"aliases", "all"}.isdisjoint(removed):
            _reject_lost_aliases(current.aliases if current else (), changes["aliases"])
        kept = _clearing(stored) if "all" in removed else stored
        omitted = (*_READ_ONLY, *removed, "active_host")  # the server keeps that, and takes a given one for a choice
        body = {key: value for key, value in kept.items() if key not in omitted} | dict(changes)
        revision = current.revision if current else 0
        query = {"if_revision": revision if if_revision is None else if_revision, "visible": visible}
        response = client.write("PUT", http.with_query(path, query | {"force": "true" if force else None}), body)
        if response.status != HTTPStatus.PRECONDITION_FAILED:
            break
    return current, decoding.decode_both(output.require_success(response), ServiceView)


def _reject_lost_aliases(stored: Iterable[str], given: Iterable[str]) -> None:
    """Exit with 1 if new aliases omit a stored one, because the user may have meant to add to the list."""
    names = {alias.lower().removesuffix(".") for alias in given}
    if lost := [alias for alias in stored if alias not in names]:
        keep = " ".join(f"--alias {shlex.quote(alias)}" for alias in lost)
        output.fail(
            f"--alias replaces the list, so {', '.join(lost)} would stop resolving",
            hint=f"to keep that, add `{keep}`; to drop it, add `--unset alias`",
        )


def _instances(client: http.Client, target: Service, failure: str) -> list[Instance]:
    """Return all instances of a service. If a request fails, print ``failure`` and the reason, and exit with 1."""

    def read_page(after: str | None) -> Instances:
        query = {"limit": limits.LIST_LIMIT_MAX, "after": after}
        with output.failing_on(http.Unreachable, prefix=f"{failure}: "):
            response = client.get(http.with_query(target.path("instances"), query))
        if not response.ok:
            output.fail(f"{failure}: {format_problem(response)}")
        return decoding.decode(response, Instances)

    views = (view for page in decoding.pages(read_page) for view in page.instances)
    return [Instance.from_json(msgspec.to_builtins(view)) for view in views]


def _print_split(target: Service, view: ServiceView, report: split.SplitEffect, as_json: bool) -> None:
    if as_json:
        tags = [row._asdict() for row in report.rows]
        output.print_json({"service": str(target), "revision": view.revision, "split": view.split, "tags": tags})
    elif report.rows:
        rows = [(row.tag, f"{row.share:g}%", row.ready, f"{row.traffic:g}%") for row in report.rows]
        click.echo(output.table(("TAG", "SHARE", "READY", "TRAFFIC"), rows))
    else:
        click.echo(f"{target} has no split")
    for warning in report.warnings:
        output.warn(warning)
    if sum(bool(row.share and row.traffic) for row in report.rows) > 1:
        output.hint("clients of Consul's API, Eureka and Traefik skip a tag with 0%, but ignore the other shares")


@service.command()
@_service_options
@options.client
def delete(name: str, namespace: str, as_json: bool, client: http.Client) -> None:
    """Delete the settings and address of an empty service.

    It must have no instances, and its allow_from must be empty. Also succeeds if the service does not exist, and says
    so. To end the report of a service that is down, use `discovery service dismiss`.
    """
    target = targets.service(name, namespace)
    before = client.get(f"{target.path()}?consistency=strong")
    existed = before.status != HTTPStatus.NOT_FOUND
    view = decoding.decode(output.require_success(before), ServiceView) if existed else None
    if view is not None:
        has_instances = view.instances
        response = client.write("DELETE", target.path())
        hint = f"to keep the instances and reset the settings, run `discovery service set {target} --unset all`"
        output.require_success(response, hint if response.status == HTTPStatus.CONFLICT and has_instances else "")
        output.require_success(client.write("DELETE", target.path("address")))
    if as_json:
        output.print_json({"service": str(target), "existed": existed})
    elif view is not None and view.address:
        click.echo(f"deleted {target}, and released its address {view.address}")
    elif existed:
        click.echo(f"deleted the settings of {target}")
    else:
        output.note(f"nothing to delete: {target} does not exist")
        output.hint(f"if it is reported as down, run `discovery service dismiss {target}`")


@service.command()
@_service_options
@options.client
def dismiss(name: str, namespace: str, as_json: bool, client: http.Client) -> None:
    """Stop reporting a service's lost instances and crashes.

    Instances that expired or crashed make their service down or degraded in `discovery status`, the web UI and the
    alerts. Dismiss them if they will not come back. The service keeps its settings and its other instances.
    """
    target = targets.service(name, namespace)
    before = client.get(http.path("outages"))
    output.require_success(client.write("DELETE", f"{target.path()}/lost"))
    listed = decoding.decode(output.require_success(before), Outages)
    lost = {f"{each.namespace}/{each.service}": each.lost for each in listed.services}
    looping = {f"{each.namespace}/{each.service}" for each in listed.services if each.crashes}
    away = {f"{each.namespace}/{each.service}" for each in listed.services if each.maintenance_hosts}
    is_complete = len(lost) == listed.down + listed.degraded + listed.drained
    if as_json:
        output.print_json({"dismissed": str(target)})
    elif str(target) in looping:
        click.echo(f"dismissed the crashes of {target}")
    elif str(target) in away and not lost[str(target)]:
        click.echo(f"dismissed the instances of {target} that were removed during the maintenance of their host")
    elif is_complete and not lost.get(str(target)):
        output.note(f"nothing to dismiss: {target} has no lost instances; see `discovery explain {target}`")
    else:
        click.echo(f"dismissed the lost instances of {target}")


def _describe(view: ServiceView) -> str:
    values = msgspec.structs.asdict(view)
    settings = {name: _format_setting(view, name, values[name]) for name in service_settings.BY_NAME}
    held = f", {view.braked} held back" if view.braked else ""
    pairs = [
        ("service", f"{view.namespace}/{view.name}"),
        ("instances", f"{view.instances}, {view.ready} ready{held}"),
        ("address", _format_address(view)),
        *settings.items(),
        ("revision", view.revision),
        ("dns", " ".join(view.dns)),
    ]
    return output.fields(pairs)


def _format_address(view: ServiceView) -> str | None:
    if view.address_obstacle:
        return f"{view.address}, not in DNS answers; see `discovery explain {view.namespace}/{view.name}`"
    return view.address


def _format_setting(view: ServiceView, name: str, value: object) -> object:
    if name == "ports":
        return output.ports(view.ports)
    if name == "active_host" and value == REPLICATED:
        return "any (replicated)"
    if name == "split":
        return split.format_split(view.split)
    setting = service_settings.BY_NAME[name]
    if setting.kind == "integer" and setting.default == 0:  # 0 turns it off
        return value or None
    if isinstance(value, tuple):
        return ",".join(value)
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g} s" if setting.kind == "duration" and value is not None else value
