"""Plan the writes that make Kubernetes match one service of the registry. No I/O.

An object belongs to the export if it has the ID of the registry as a label, names itself in an annotation, and has no
selector. No other is written or referred to. What must outlive the process is in annotations, so any replica can
continue after any other.
"""

import contextlib
import hashlib
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from discovery.base import model
from discovery.base.reserved_keys import sync_keys
from discovery.integrations.syncs.engine.model import Body
from discovery.integrations.syncs.kubernetes.export import convert, slices
from discovery.integrations.syncs.kubernetes.export.convert import Wanted
from discovery.integrations.syncs.kubernetes.export.instances import ExportedSettings, Instance, Port, family
from discovery.integrations.syncs.kubernetes.objects import (
    CUSTOM_RESOURCES,
    KINDS,
    OBJECT_ANNOTATION,
    REGISTRY_LABEL,
    SERVICE_NAME_LABEL,
    Resource,
    object_path,
)

SERVICE_LABEL: Final = "discovery/service"
"""The label that names the service of the registry from which an object was made."""
PORTS_ANNOTATION: Final = "discovery/ports"
EMPTY_ANNOTATION: Final = "discovery/empty-since"
UNUSED_ANNOTATION: Final = "discovery/family-unused-since"
DIGEST_ANNOTATION: Final = "discovery/digest"
"""The annotation with a digest of what the export last wrote. It tells an edit from a change in the registry."""
FAMILY_REMEDY: Final = "register an address of the other family too, or make the Kubernetes cluster dual-stack"

Ref = tuple[Resource, str]
"""The resource and the name of an object."""
_Ports = list[tuple[str, Literal["TCP", "UDP", "SCTP"], Annotated[int, msgspec.Meta(ge=1, le=65535)]]]
_PORTS: Final = msgspec.json.Decoder(_Ports)


class Write(NamedTuple):
    """A request. The body of an update or a deletion has the UID and the version that the object must still have."""

    verb: Literal["create", "update", "delete"]
    resource: Resource
    name: str
    body: Body
    is_revert: bool = False


class Target(NamedTuple):
    """The circumstances of a plan.

    Args:
        namespace: the exported namespace.
        registry: the ID of the registry.
        routes: the resource for splits, if the cluster has one.
        unknown: the resources that cannot be listed now. Their objects are left alone.
        grace_s: how long a Service, or its cluster IP of one family, outlives its last instance.
        now: the Unix time.
    """

    namespace: str
    registry: str
    routes: Resource | None
    unknown: tuple[Resource, ...]
    grace_s: float
    now: float


@dataclass
class ExportPlan:
    """The writes for one service, in the order that keeps it reachable.

    Attributes:
        deferred: the creations that wait until a Service exists, and the deletions that wait for a replacement.
        problems: why objects cannot be written.
        warnings: what Kubernetes cannot represent.
        notices: what is as intended, but may surprise.
        expires_at: the Unix time at which a Service or a cluster IP is given up, unless an instance returns.
    """

    writes: list[Write] = field(default_factory=list)
    deferred: list[Write] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    expires_at: float = math.inf


def names_itself(obj: Body) -> bool:
    """Return whether an export created this very object, rather than one that it was copied from."""
    metadata = obj["metadata"]
    path = object_path(obj.get("kind", ""), metadata.get("namespace", ""), metadata["name"])
    return (metadata.get("annotations") or {}).get(OBJECT_ANNOTATION) == path


def _handover(obj: Body) -> str:
    """Return how a user has taken over an object that an export created, or an empty string."""
    if obj["kind"] == "Service" and obj["spec"].get("selector"):
        return "has a selector"
    return "" if (obj["metadata"].get("labels") or {}).get(REGISTRY_LABEL) else f"has lost the label {REGISTRY_LABEL}"


def owner(obj: Body) -> tuple[str, str]:
    """Return the registry and the service that own an object. The registry is empty if the object is a user's."""
    if not names_itself(obj) or _handover(obj):
        return "", obj["metadata"]["name"]
    labels = obj["metadata"]["labels"]
    return labels[REGISTRY_LABEL], labels.get(SERVICE_LABEL) or obj["metadata"]["name"]


def plan(
    name: str,
    settings: ExportedSettings,
    instances: Sequence[Instance],
    owned: Mapping[Ref, Body],
    find: Callable[[Ref], Body | None],
    target: Target,
) -> ExportPlan:
    """Return the plan for a service. ``owned`` are its objects, and ``find`` returns any object of the namespace."""
    result = ExportPlan(warnings=sorted({note for instance in instances for note in instance.notes}))
    main, other = owned.get(("services", name)), find(("services", name))
    if not convert.is_valid_name(name) and any(instance.ports or instance.notes for instance in instances):
        result.warnings = ["skipping it, because the name of a Service must start with a letter and have no underscore"]
    elif settings.type != "headless" and (main or not other):  # otherwise the settings were probably imported
        result.warnings.append(f"the addresses of {settings.type} services are not exported, only instances")
    usable = [instance for instance in instances if instance.addresses and convert.is_valid_name(name)]
    chosen, empty_since = _remembered(main, target.now)
    usable = convert.defer_renames(usable, chosen)
    candidates = usable + [instance for instance in instances if not instance.addresses]
    ports, remembered = convert.choose_ports(usable, chosen)
    annotations = {PORTS_ANNOTATION: msgspec.json.encode(remembered).decode(), EMPTY_ANNOTATION: None}

    stored_slices = {slice_name: body for (resource, slice_name), body in owned.items() if resource == "endpointslices"}
    wanted: list[Wanted] = []
    if other and names_itself(other) and (handover := _handover(other)):
        result.notices.append(f"its Service {handover}, so it is now the user's and gets no exported endpoints")
    elif usable or (ports and target.now < empty_since + target.grace_s):
        wanted = list(convert.objects(name, settings, candidates, ports, target.routes))
        for spelling in sorted({i.spelling for i in usable if i.spelling.lower() not in ("", name)}):
            result.notices.append(f"the Consul service {spelling} has this name in the registry and in Kubernetes")
        result.warnings += convert.warnings(settings, candidates, ports, target.routes)
        result.problems += _missing_family(main["spec"], usable) if main else ()
        if settings.split and not (target.routes or target.unknown):
            result.warnings.append("its split has no route; install the CRD HTTPRoute of the Gateway API")
        if not usable:
            annotations[EMPTY_ANNOTATION] = str(empty_since)
            result.expires_at = empty_since + target.grace_s

    wanted = list(slices.divide(wanted, stored_slices))
    wanted = list(_unobstructed(wanted, owned, find, target.registry, result))
    migration = slices.migration(wanted, stored_slices)
    marks: dict[Ref, Body] = {("services", name): annotations}
    for successor, mark in migration.successors.items():
        marks["endpointslices", successor] = {slices.MIGRATING_ANNOTATION: mark}
    written = _write(name, wanted, marks, owned, target, result)

    unwanted = owned.keys() - written
    in_use: set[Ref] = {("endpointslices", needed) for needed in migration.needed}
    if any(write.resource in CUSTOM_RESOURCES for write in result.deferred):
        in_use |= _used_by_old_routes(unwanted, owned)
    # A quota can refuse their replacements for any time, so the slices must still follow the registry.
    lingering = [owned[ref] for ref in sorted(in_use) if _is_slice(ref)]
    unsplit = wanted
    if lingering and wanted:  # an old route still uses the tags that have lost their share
        unsplit = list(convert.objects(name, settings._replace(split=()), candidates, ports, None))
    kept = _write(name, slices.refresh(lingering, unsplit), {}, owned, target, result)
    kept.update(ref for ref in in_use if not _is_slice(ref))
    for ref in sorted(unwanted, key=_deletion_order):
        resource, _ = ref
        if resource not in target.unknown:
            writes = result.deferred if ref in kept else result.writes
            writes.extend(_deletion(ref, owned[ref]))
    return result


def _is_slice(ref: Ref) -> bool:
    resource, _ = ref
    return resource == "endpointslices"


def _write_order(item: Wanted) -> int:
    """Return a key by which calls get their new target before they lose the old one, as when a primary returns."""
    if item.resource == "services":
        return 0
    if item.resource in CUSTOM_RESOURCES:
        return 2
    has_ready_endpoint = any(endpoint["conditions"]["ready"] for endpoint in item.content["endpoints"])
    return 1 if has_ready_endpoint else 3


def _deletion_order(ref: Ref) -> tuple[bool, Ref]:
    """Return a key that sorts routes first, then slices, and then Services."""
    resource, _ = ref
    return resource not in CUSTOM_RESOURCES, ref


def _used_by_old_routes(unwanted: set[Ref], owned: Mapping[Ref, Body]) -> set[Ref]:
    """Return what must stay until the new routes are stored: the unwanted routes, Services, and slices of those."""
    kept = {ref for ref in unwanted if not _is_slice(ref)}
    return kept | {ref for ref in unwanted - kept if ("services", slices.service_of(owned[ref])) in kept}


def _deletion(ref: Ref, obj: Body) -> list[Write]:
    """Return the write that deletes this version of an object, unless it is already being deleted."""
    preconditions = {key: obj["metadata"][key] for key in ("uid", "resourceVersion")}
    return [] if obj["metadata"].get("deletionTimestamp") else [Write("delete", *ref, {"preconditions": preconditions})]


def _missing_family(spec: Body, instances: Sequence[Instance]) -> list[str]:
    """Return a problem if a Service has asked for both families, and has not got one that an instance needs."""
    granted = set(spec.get("ipFamilies", ())) if spec.get("ipFamilyPolicy") == convert.DUAL_STACK else None
    if not granted or all(granted.intersection(map(family, instance.addresses)) for instance in instances):
        return []
    missing = "IPv6" if "IPv4" in granted else "IPv4"
    return [f"the cluster gave it no {missing} address, which instances need; {FAMILY_REMEDY} and delete the Service"]


def _remembered(service: Body | None, now: float) -> tuple[list[Port], int]:
    """Return the chosen ports of a Service, and since when it is empty. Damaged annotations are replaced."""
    if service is None:
        return [], int(now)
    annotations = service["metadata"].get("annotations") or {}
    ports = [Port(port.get("name", ""), port["protocol"], port["port"]) for port in service["spec"].get("ports", ())]
    with contextlib.suppress(msgspec.DecodeError):
        ports = [Port(*port) for port in _PORTS.decode(annotations.get(PORTS_ANNOTATION, ""))] or ports
    return [port for port in ports if model.is_label(port.name)], _since(service, EMPTY_ANNOTATION, now)


def _since(service: Body, annotation: str, now: float) -> int:
    """Return the Unix time in an annotation, or else the current time."""
    with contextlib.suppress(ValueError):
        return max(0, min(int(now), int((service["metadata"].get("annotations") or {}).get(annotation, ""))))
    return int(now)


def _unobstructed(
    wanted: Sequence[Wanted],
    owned: Mapping[Ref, Body],
    find: Callable[[Ref], Body | None],
    own: str,
    result: ExportPlan,
) -> Iterable[Wanted]:
    """Yield the objects whose names are free or the export's, as are those of the Services that they refer to."""
    taken: set[str] = set()
    for item in wanted:
        if taken.intersection(item.services):
            continue
        if (item.resource, item.name) in owned or (other := find((item.resource, item.name))) is None:
            yield item
            continue
        registry, service = owner(other)
        holder = f"the service {service} of the registry {registry}" if registry else "somebody else"
        remedy = "delete or rename one"
        if registry != own and model.is_label(registry):
            remedy = (
                f"if this registry replaces that one, run `discovery kv put {sync_keys.EXPORT_ID} {registry}` "
                f"and restart the sync; otherwise {remedy}"
            )
        result.problems.append(f"the {KINDS[item.resource][1]} {item.name} belongs to {holder}; {remedy}")
        if item is wanted[0]:
            return
        taken.add(item.name)


def _write(
    name: str,
    wanted: Iterable[Wanted],
    annotations: Mapping[Ref, Body],
    owned: Mapping[Ref, Body],
    target: Target,
    result: ExportPlan,
) -> set[Ref]:
    """Add the creations and updates to a plan, and return the objects that must stay."""
    kept = set()
    labels = {"app.kubernetes.io/managed-by": "discovery", REGISTRY_LABEL: target.registry, SERVICE_LABEL: name}
    for item in sorted(wanted, key=_write_order):
        kept.add(ref := (item.resource, item.name))
        version, kind = KINDS[item.resource]
        marks: Body = {OBJECT_ANNOTATION: object_path(kind, target.namespace, item.name)}
        metadata: Body = {"name": item.name, "labels": labels, "annotations": marks}
        marks |= annotations.get(ref, {})
        if item.resource == "endpointslices":
            manager = "endpointslice.kubernetes.io/managed-by"
            metadata["labels"] = {**labels, SERVICE_NAME_LABEL: item.services[0], manager: "discovery"}
        is_ready = all(("services", service) in owned for service in item.services)
        if item.services and is_ready:  # Kubernetes then deletes it with its Service, even while no export runs
            parent = {"name": item.services[0], "uid": owned["services", item.services[0]]["metadata"]["uid"]}
            metadata["ownerReferences"] = [{"apiVersion": "v1", "kind": "Service", **parent}]
        stored = {**owned.get(ref, {}), "apiVersion": version, "kind": kind}
        content = item.content
        if item.resource == "services":
            content, marks[UNUSED_ANNOTATION] = _with_possible_families(content, stored, target, result)
        patch = {"metadata": metadata, **content}
        digest = marks[DIGEST_ANNOTATION] = hashlib.sha256(msgspec.json.encode(patch)).hexdigest()[:16]
        marks.setdefault(slices.MIGRATING_ANNOTATION, None)  # not in the digest, or an upgrade would rewrite everything
        body = _merge(stored, patch)
        if replacement := _replacement(stored, body):
            result.writes += [*_deletion(ref, stored), Write("create", *ref, replacement)]
        elif body != stored:
            is_revert = ref in owned and stored["metadata"]["annotations"].get(DIGEST_ANNOTATION) == digest
            write = Write("update" if ref in owned else "create", *ref, body, is_revert)
            (result.writes if is_ready else result.deferred).append(write)
    return kept


def _with_possible_families(content: Body, stored: Body, target: Target, result: ExportPlan) -> tuple[Body, str | None]:
    """Return the content of a Service with the families that it can have now, and since when it has an unused one.

    A Service that lacks the wanted family asks for both, because its first one is immutable. The result shows whether
    the cluster has that family. An unused family stays for the grace time, so that a restart changes no cluster IP.
    """
    wanted, current = (obj.get("spec", {}).get("ipFamilies") for obj in (content, stored))
    if not wanted or not current or wanted == current:
        return content, None
    both = _merge(content, {"spec": {"ipFamilyPolicy": convert.DUAL_STACK, "ipFamilies": current}})
    if wanted[0] not in current:
        return both, None
    since = _since(stored, UNUSED_ANNOTATION, target.now)
    if target.now >= since + target.grace_s:
        return content, None
    result.expires_at = min(result.expires_at, since + target.grace_s)
    return both, str(since)


def _replacement(stored: Body, body: Body) -> Body | None:
    """Return the successor of a Service that must give up its first family. It keeps the second cluster IP."""
    current = stored.get("spec", {}).get("ipFamilies")
    if not current or body["spec"]["ipFamilies"][0] == current[0]:
        return None
    address = stored["spec"]["clusterIPs"][1]
    metadata = {key: body["metadata"][key] for key in ("name", "labels", "annotations")}
    return {**body, "metadata": metadata, "spec": {**body["spec"], "clusterIP": address, "clusterIPs": [address]}}


def _merge(stored: Body, patch: Body) -> Body:
    """Apply a JSON merge patch (RFC 7396). It keeps what others have added, such as the cluster IP and annotations."""
    merged = dict(stored)
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = _merge(stored.get(key) or {}, value) if isinstance(value, dict) else value
    return merged
