"""``drain``, ``undrain``, ``maintenance`` and ``weight``: start and end an operator's holds."""

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import click
import msgspec

from discovery.api.schema.responses.holds import HoldEffect, Holds, InstanceHolds, ServiceEffect
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.services import ServiceView
from discovery.base.model import OWN_SERVICE, HoldKind
from discovery.base.naming import sites
from discovery.base.text import brief
from discovery.base.traffic import reach
from discovery.base.traffic.holds import STATUS_OF
from discovery.base.validation import number_rules
from discovery.cli.common import callers, decoding, options, output, targets
from discovery.cli.common.command import Command, Group, is_given
from discovery.cli.explain.holds import SET_BY_CLIENT, describe, end_command
from discovery.cli.services import listing, weight_effect
from discovery.client import http
from discovery.client.service_names import Service
lazy from discovery.api.schema.responses.agents import Agents

_ABSENT: Final = "not registered"
_IDS_CHARS_MAX: Final = 60
_ENDED_BY: Final = {"draining": "discovery undrain", "maintenance": "discovery maintenance off"}

type Instance = decoding.Decoded[InstanceView]


class DrainTargets(NamedTuple):
    """The instances that the arguments select.

    Args:
        namespace: that of ``--namespace``, or an empty string if the user gave none.
    """

    service: Service | None
    instance_id: str | None
    namespace: str
    address: str | None
    host: str | None

    @property
    def is_by_host(self) -> bool:
        """Whether ``--host`` selects the instances. Beside ``--address``, it only tells containers apart."""
        return bool(self.host) and self.address is None


resume_status = click.option(
    "--status",
    type=options.Choice(("ready", "not_ready")),
    default="ready",
    show_default=True,
    help="Status to return to. With not_ready, the instance stays out of DNS until its checks pass",
)
_dry_run = click.option("--dry-run", is_flag=True, help="Show the effect on each service, and change nothing")


selection_options = options.combined(
    options.service_argument("service", required=False),
    click.argument("instance_id", metavar="[ID]", required=False),
    options.namespace,
    click.option("--all", "select_all", is_flag=True, help="Select every instance of SERVICE"),
    click.option(
        "--host", metavar="NAME", help="Select the instances on this host: of SERVICE, or else of every service"
    ),
    click.option(
        "--address",
        "-a",
        type=listing.wanted_address,
        metavar="IP",
        help="Select by the address of an instance, a service or a host, or by this host's on an interface or in a "
        "CIDR: among the instances of SERVICE, or else of every service",
    ),
    options.visible,
    options.client,
)
"""The arguments and options that select instances, and the connection options."""


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery drain web web-0
  discovery drain default/web/web-0 --visible cluster
  discovery drain --host worker-1      # everything on one host
  discovery drain --address 10.0.0.7   # an instance, a service or a host""",
)
@_dry_run
@selection_options
def drain(**selection: Any) -> None:
    """Take instances or a whole host out of DNS until `undrain`.

    They stay registered with the status draining. A drain also ends with the instance's process, and does not cover
    later instances. `discovery instances` shows their IDs and hosts. A warning names each service that is left without
    a ready instance.
    """
    _change("drain", resume=None, **selection)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery undrain web web-0
  discovery undrain --host worker-1""",
)
@resume_status
@selection_options
def undrain(status: str, **selection: Any) -> None:
    """Put drained instances back into DNS.

    With --host, this ends what `drain --host` began, and otherwise the other drains. An instance stays out of DNS
    if it has another hold, is stopping, or is not ready.
    """
    _change("drain", resume=status, **selection)


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery maintenance on web web-0
  discovery maintenance off --address 10.0.0.7
  discovery instances --status maintenance""",
)
def maintenance() -> None:
    """Start or end the maintenance of instances."""


@maintenance.command()
@_dry_run
@selection_options
def on(**selection: Any) -> None:
    """Take instances out of DNS until `maintenance off`.

    They stay registered with the status maintenance, which `drain` and `undrain` do not change. It lasts through
    restarts and reboots. With --host alone, it also covers later instances, and needs the permission operate.
    A warning names each service that is left without a ready instance.
    """
    _change("maintenance", resume=None, **selection)


@maintenance.command()
@resume_status
@selection_options
def off(status: str, **selection: Any) -> None:
    """Put instances in maintenance back into DNS.

    The maintenance of a host and that of a single instance end separately. The instance need not be registered.
    """
    _change("maintenance", resume=status, **selection)


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery weight set 10 web web-0
  discovery weight reset web --all""",
)
def weight() -> None:
    """Override the weight of instances, or end that."""


def _parse_weight(text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        example = "discovery weight set 0 web web-0"
        raise ValueError(f"{text!r} is not a whole number; the weight comes first, as in `{example}`") from None
    if not 0 <= number <= number_rules.UINT16_MAX:
        raise ValueError(f"must be from 0 to {number_rules.UINT16_MAX}")
    return number


@weight.command("set")
@click.argument("new_weight", metavar="WEIGHT", type=_parse_weight)
@selection_options
def set_weight(**selection: Any) -> None:
    """Give instances a weight until `weight reset`.

    It lasts through restarts and new registrations. With the weight 0, an instance gets no traffic while another one
    can take it. The weight of a Consul service comes only from its registration.
    """
    _change("weight", resume=None, **selection)


@weight.command("reset")
@selection_options
def reset_weight(**selection: Any) -> None:
    """Return instances to the weight that they registered.

    The instance need not be registered now.
    """
    _change("weight", resume="ready", **selection)


def _change(
    kind: HoldKind,
    resume: str | None,
    *,
    client: http.Client,
    visible: str | None,
    as_json: bool,
    new_weight: int | None = None,
    dry_run: bool = False,
    **arguments: Any,
) -> None:
    """Start a hold, or end it with the status ``resume``. Each instance is printed at once, to show the progress."""
    selection = _parse_selection(**arguments)
    if kind == "drain" and selection.is_by_host:
        kind = "host_drain"
    held = decoding.read(client, http.path("holds"), Holds, consistency="strong")
    is_whole_host = selection.is_by_host and selection.service is None and not selection.namespace
    is_host_maintenance = kind == "maintenance" and is_whole_host
    absent = _absent(held, kind) if resume and not is_host_maintenance else []
    selected = _select(client, selection, absent)
    effect: list[ServiceEffect] = []
    if kind != "weight" and not resume:
        effect_path = _effect_path(selection, is_host_maintenance)
        if dry_run:
            response = decoding.get(client, effect_path)
            effect = decoding.decode(response, HoldEffect).services
            if is_host_maintenance and not effect:
                _require_agent(client, selection.host or "")
            _show_effect(effect, decoding.documents(response, "services"), as_json, may_be_empty=is_host_maintenance)
            _note_callers(client, map(_service_of, effect), effect, as_json)
            return
        if body := decoding.read_optional(client, effect_path, HoldEffect):  # its failure must not prevent the hold
            effect = body.services
            _warn_of_effect(effect)
        else:
            output.hint("the server did not tell which services are left without a ready instance")
    if is_host_maintenance:
        _change_host(client, held, selected, resume, visible, as_json, selection, effect)
        return

    results = []
    skipped = 0
    for instance in selected:
        name = output.instance_name(instance.view)
        if mirror := instance.view.mirror:
            skipped += 1
            output.warn(output.row([f"{name} was skipped: the sync {mirror.sync} mirrors it"]))
            continue
        if new_weight is not None:
            after = _set_weight(client, instance.view, new_weight, visible)
        else:
            after = _set_hold(client, instance, kind, resume, visible)
        if after is None:
            output.warn(f"{name} was deregistered in the meantime")
            continue
        results.append(after)
        if not as_json:
            click.echo(_describe(instance.view, after.view, kind, is_ending=bool(resume)))

    if skipped and not results:
        output.fail("a mirrored instance cannot be changed here", hint="change it in the source of the sync")
    if not results:
        output.fail("no instance matches", hint="`discovery instances` lists them")
    if as_json:
        output.print_json({"instances": [document for view, document in results if view.status != _ABSENT]})
    if new_weight is not None:
        weight_effect.report(client, [view for view, _ in results], new_weight)
    if kind != "weight" and not resume:
        _note_callers(client, (_service_of(view) for view, _ in results), effect, as_json)


def _effect_path(selection: DrainTargets, is_host_maintenance: bool) -> str:
    """Return the request for the effect of a hold on each service."""
    service, instance_id, namespace, address, host = selection
    query = {"host": host, "address": address, "host_maintenance": "true" if is_host_maintenance else None}
    if service is not None:
        query |= {"namespace": service.namespace, "service": service.name, "id": instance_id}
    elif namespace:
        query["namespace"] = namespace
    return http.with_query(http.path("holds", "effect"), {"consistency": "strong", **query})


def _warn_of_effect(effect: Sequence[ServiceEffect]) -> None:
    """Name the emptied services on stderr, because scripts read stdout."""
    for each in effect:
        for tag in each.emptied_tags:
            output.warn(output.row([f"no ready instance with the tag {tag} is left in {_service_of(each)}"]))
        if each.last_resorts:
            ids = output.shortened(", ".join(each.last_resorts), _IDS_CHARS_MAX)
            message = f"the traffic of {_service_of(each)} goes to {ids}, despite a share or a weight of 0"
            output.warn(output.row([f"{message}; to stop that, drain those too"]))
        if not each.is_emptied:
            continue
        message = f"no ready instance is left in {_service_of(each)}"
        if each.suspect_after:
            message += f", apart from {each.suspect_after:,} suspect"
        output.warn(message)


def _note_callers(client: http.Client, held: Iterable[Service], effect: Sequence[ServiceEffect], as_json: bool) -> None:
    """Name the callers that a hold affects. ``effect`` is the preview from before the hold, if there was one."""
    without_traffic = {_service_of(each) for each in effect if not each.has_traffic}
    callers.note_affected(client, set(held) - without_traffic)
    neighbors = sorted({f"{each.namespace}/{name}" for each in effect for name in each.neighbors})
    if neighbors and not as_json:
        names = brief(neighbors, callers.LISTED_MAX)
        output.note(f"note: calls to bare names on the same host are not counted, so this may also affect {names}")


def _require_agent(client: http.Client, host: str) -> None:
    """Fail unless a host can be in maintenance although it has no instance."""
    name = host.strip().lower()
    listed = decoding.read_optional(client, http.path("agents"), Agents)
    if listed is None or all(agent.name != name for agent in listed.agents):
        output.fail(
            f"no agent or instance has the host {name}", hint="see `discovery members` and `discovery instances`"
        )


def _show_effect(
    effect: Sequence[ServiceEffect], documents: Sequence[decoding.Document], as_json: bool, *, may_be_empty: bool
) -> None:
    if not effect and not may_be_empty:
        output.fail("no instance matches", hint="`discovery instances` lists them")
    _warn_of_effect(effect)
    rows = []
    for each in effect:
        ids = output.shortened(", ".join(each.selected), _IDS_CHARS_MAX)
        rows.append((_service_of(each), ids, each.ready, each.ready_after))
    output.show(
        {"services": documents}, output.table(("SERVICE", "INSTANCES", "READY NOW", "AFTERWARD"), rows), as_json
    )


def _absent(held: Holds, kind: HoldKind) -> list[Instance]:
    """Return stand-ins for the instances that have this hold but are not registered."""
    absent = (each for each in held.instances if kind in each.holds and not each.is_registered)
    return [decoding.Decoded(_stand_in(each), {}) for each in absent]  # --json leaves them out


def _stand_in(held: InstanceHolds) -> InstanceView:
    return InstanceView(
        namespace=held.namespace,
        service=held.service,
        id=held.id,
        addresses=held.addresses,
        ports=(),
        hostname=None,
        weight=held.weight or 0,
        priority=0,
        dns_ttl=None,
        tags=(),
        meta={},
        status=_ABSENT,
        lease=None,
        created_revision=0,
        revision=0,
        dns=(),
        host=held.host,
        holds=held.holds,
    )


def _change_host(
    client: http.Client,
    held: Holds,
    selected: Sequence[Instance],
    resume: str | None,
    visible: str | None,
    as_json: bool,
    selection: DrainTargets,
    effect: Sequence[ServiceEffect],
) -> None:
    """Start or end the maintenance of a host, and print what that did to its instances."""
    host = (selection.host or "").strip().lower()
    before = {output.instance_name(view): view for view, _ in selected}
    is_in_maintenance = any(each.name == host for each in held.hosts)
    if resume and not before and not is_in_maintenance:
        output.fail(f"host {host} is not in maintenance and has no instances", hint="see `discovery status`")
    path = http.with_query(http.path("hosts", host, "maintenance"), {"visible": visible, "status": resume})
    output.require_success(client.write("DELETE" if resume else "PUT", path))

    instances = [each for each in _select(client, selection) if not each.view.mirror]
    if as_json:
        output.print_json({"instances": [document for _, document in instances]})
        return
    for after, _ in instances:
        old = before.get(output.instance_name(after), after)
        click.echo(_describe(old, after, "host_maintenance", is_ending=bool(resume)))
    if not resume:
        output.hint(f"later instances on {host} start in maintenance")
        _note_callers(client, (_service_of(view) for view, _ in instances), effect, as_json)
    elif is_in_maintenance:
        output.hint(f"the maintenance of host {host} has ended")
    else:
        output.hint(f"host {host} is not in maintenance")


def _set_hold(
    client: http.Client, instance: Instance, kind: HoldKind, resume: str | None, visible: str | None
) -> Instance | None:
    """Start or end a hold, and return the instance; ``None`` if it has just been deregistered."""
    view = instance.view
    holds = view.holds or ()
    may_have_hold = view.status in _ENDED_BY or kind in holds
    if resume and not may_have_hold:
        return instance  # no request is sent, so the token need not cover its service
    path = _service_of(view).path("instances", view.id, "holds", kind)
    method = "DELETE" if resume else "PUT"
    response = client.write(method, http.with_query(path, {"visible": visible, "status": resume}))
    if response.status == HTTPStatus.NO_CONTENT:
        remaining = tuple(other for other in holds if other != kind)
        return decoding.Decoded(msgspec.structs.replace(view, status=_ABSENT, holds=remaining), {})
    return None if response.status == HTTPStatus.NOT_FOUND else _instance(response)


def _instance(response: http.Response) -> Instance:
    return decoding.decode_both(output.require_success(response), InstanceView)


def _set_weight(client: http.Client, instance: InstanceView, new_weight: int, visible: str | None) -> Instance | None:
    path = http.with_query(_service_of(instance).path("instances", instance.id, "weight"), {"visible": visible})
    response = client.write("PUT", path, {"weight": new_weight})
    return None if response.status == HTTPStatus.NOT_FOUND else _instance(response)


def _describe(before: InstanceView, after: InstanceView, kind: HoldKind, *, is_ending: bool) -> str:
    """Describe the change of an instance, and what else keeps it out of service."""
    name = output.instance_name(after)
    status = after.status
    if status == _ABSENT:
        change = f"{_ABSENT}; its hold has ended"
    elif kind == "weight":
        change = f"weight {_transition(before.weight, after.weight)}"
    else:
        change = _transition(before.status, status)
    is_as_requested = not is_ending and (kind == "weight" or status == STATUS_OF[kind])
    obstacle = "" if is_as_requested else _obstacle(after, kind)
    return output.row([f"{name}: {change}; {obstacle}" if obstacle else f"{name}: {change}"])


def _obstacle(instance: InstanceView, kind: HoldKind) -> str:
    """Say what keeps an instance out of service after a change of one hold, and how to end that."""
    status = instance.status
    remaining = [other for other in STATUS_OF if other in (instance.holds or ())]
    if remaining:
        commands = " and ".join(f"`{end_command(other, instance)}`" for other in remaining)
        return f"still held by {describe(remaining)}; end that with {commands}"
    if instance.inactive:
        return "its service has another active host; see `discovery service promote --help`"
    if kind == "weight" or status not in _ENDED_BY:
        return ""
    if instance.status_reported:
        return SET_BY_CLIENT
    if status != STATUS_OF[kind] or kind in ("host_drain", "host_maintenance"):
        return f"end it with `{_ENDED_BY[status]} {output.instance_name(instance)}`"
    if status == "maintenance" and not instance.lease:
        return "a Consul client has set this maintenance: end it with `consul maint -disable`"
    return "its own client has set this status"


def _transition(before: object, after: object) -> str:
    return f"{after}, unchanged" if before == after else f"{before} -> {after}"


def _service_of(instance: InstanceView | ServiceEffect) -> Service:
    return Service(instance.namespace, instance.service)


def _parse_selection(
    service: str | None,
    instance_id: str | None,
    namespace: str,
    select_all: bool,
    address: str | None,
    host: str | None,
) -> DrainTargets:
    """Return what the arguments select. Raises UsageError unless they do so in exactly one way."""
    has_place = address is not None or host is not None
    if service is None:
        if not has_place or select_all:
            raise click.UsageError("give SERVICE ID, SERVICE --all, --host NAME or --address IP")
        return DrainTargets(None, None, namespace if is_given("namespace") else "", address, host)
    target, instance_id = targets.instance_or_service(service, instance_id, namespace)
    given = [instance_id is not None, select_all, has_place]
    if given.count(True) != 1:
        choices = "ID, --all, and --host or --address"
        raise click.UsageError(f"give exactly one of {choices}; see `discovery instances {target}`")
    return DrainTargets(target, instance_id, target.namespace, address, host)


def _select(client: http.Client, selection: DrainTargets, absent: Sequence[Instance] = ()) -> list[Instance]:
    """Return the selected instances, from a linearizable read.

    An address selects the instances of another site only with its namespace, because sites may use the same addresses.
    ``absent`` are the holds without an instance, which are selected by their names and their last host.
    """
    target, instance_id, namespace, address, host = selection
    narrowing = {"host": host, "address": address, "service_address": address and "true"}
    if target is None:
        listed = [*_list(client, http.path("instances"), narrowing), *absent]
        instances = [instance for instance in listed if _is_in_scope(instance.view, namespace.lower())]
    else:
        absent = [each for each in absent if _service_of(each.view) == target and instance_id in (None, each.view.id)]
        if instance_id is not None and absent:
            return absent
        if instance_id is not None:
            response = client.get(f"{target.path('instances', instance_id)}?consistency=strong")
            if response.status == HTTPStatus.NOT_FOUND:
                output.fail(f"no instance {target}/{instance_id}", hint=f"see `discovery instances {target}`")
            return [_instance(response)]
        instances = [*_list(client, target.path("instances"), narrowing), *absent]
    if host is not None:
        is_on_host = listing.on_host(client, host)
        instances = [each for each in instances if is_on_host(each.view)]
    if address is not None:
        is_at_address = listing.at_address(address)
        instances = [each for each in _with_former_addresses(client, instances) if is_at_address(each.view)]
    if place := address or host:  # --host accepts an address too
        listing.refuse_ambiguous(place.strip(), [each.view for each in instances])
    return instances


def _with_former_addresses(client: http.Client, instances: Sequence[Instance]) -> Iterator[Instance]:
    """Add the addresses of their services and hosts to the stand-ins, so that the same address ends a hold."""
    read_agents = functools.cache(lambda: decoding.read_optional(client, http.path("agents"), Agents))
    read_service = functools.cache(lambda path: decoding.read_optional(client, path, ServiceView))
    for instance in instances:
        view = instance.view
        if view.status != _ABSENT:
            yield instance
            continue
        meta = {}
        listed = read_agents()
        for agent in listed.agents if listed else ():
            if agent.name != view.host or agent.network is None:
                continue
            was_container = any(reach.is_within(address, agent.network.bridges) for address in view.addresses)
            if was_container:
                meta[reach.HOST_ADDRESS] = agent.address
        service = read_service(_service_of(view).path())
        address = service.address if service else None
        yield instance._replace(view=msgspec.structs.replace(view, meta=meta, service_address=address or msgspec.UNSET))


def _is_in_scope(instance: InstanceView, namespace: str) -> bool:
    """Return whether ``--host`` or ``--address`` without a service may select an instance."""
    if _service_of(instance) == OWN_SERVICE:
        return False
    if namespace:
        return instance.namespace == namespace
    return not sites.is_mirror(instance.namespace)


def _list(client: http.Client, path: str, narrowing: Mapping[str, object]) -> Iterator[Instance]:
    """Yield the instances of a list, which the caller must still filter."""
    query = {**narrowing, "consistency": "strong"}
    while True:
        page, document = decoding.decode_both(decoding.get(client, path, **query), Instances)
        yield from map(decoding.Decoded, page.instances, decoding.entries(document, "instances"), strict=True)
        if not page.next:
            return
        query["after"] = page.next
