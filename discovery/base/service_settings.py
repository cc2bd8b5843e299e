"""The settings of a service. No I/O.

:data:`SETTINGS` declares every setting once. The request schema, the options of ``discovery service set``,
the checks of ranges and feature levels, and the audit trail are derived from it. A setting's default is that of its
field in :class:`Service` or :class:`Policy`. CONTRIBUTING.md shows how to add one.
"""

from typing import Any, Final, Literal

import msgspec
from msgspec.structs import asdict, replace

from discovery.base import feature_levels, limits
from discovery.base.model import Handover, Policy, Service, contenders

_NO_RULES: Final = Policy()
_DEFAULTS: Final = asdict(Service("", "")) | asdict(_NO_RULES)


class Setting(msgspec.Struct, frozen=True):
    """A setting of a service.

    Args:
        name: its name in the API. The command's option is derived from it.
        kind: an ``integer`` or a ``flag`` needs no further code. The API and the command each have a parser for the
            other settings.
        help: the text of its option, and its description in the OpenAPI document unless ``api_help`` is given.
        level: the feature level that any value but the default needs.
        bounds: the lowest and the highest stored value. An ``integer`` must have them.
        stored_as: its field in :class:`Service` or :class:`Policy`, if that differs from ``name``.
        cleared_by: a flag of :class:`discovery.base.command.SetService`. Without that flag, a write keeps the stored
            value instead of resetting it, so that a client that does not know the setting cannot erase it.
    """

    name: str
    kind: Literal["integer", "flag", "duration", "other"]
    help: str
    api_help: str | None = None
    level: int = feature_levels.BASE
    bounds: tuple[int, int] | None = None
    stored_as: str = ""
    cleared_by: str = ""

    @property
    def field(self) -> str:
        """The name of its stored field."""
        return self.stored_as or self.name

    @property
    def default(self) -> Any:
        """The value of a service that does not set it."""
        return _DEFAULTS[self.field]

    @property
    def is_rule(self) -> bool:
        """Whether it belongs to the selection policy."""
        return self.field in Policy.__struct_fields__

    def is_default(self, value: object) -> bool:
        """Return whether a stored value, or one from the API, is the default. ``None`` stands for an absent one."""
        return value in (None, self.default, [], {})

    def outlasts(self, value: object, new_type: str) -> bool:
        """Return whether a service keeps this value when a write gives it ``new_type``."""
        if self.name == "service_address" and value:
            return new_type == "headless"  # the other types have their own DNS answer
        return not self.is_rule or new_type != "external"  # that type has no instances to select from


SETTINGS: Final = (
    Setting("type", "other", "What DNS returns: the instances, --virtual-ip, or a CNAME to --external-name", ""),
    Setting(
        "virtual_ips",
        "other",
        "Address of a virtual service (repeatable; replaces the list)",
        "Returned by DNS even without instances",
    ),
    Setting(
        "ports", "other", "Port of a virtual service (repeatable; replaces the list)", "The ports of a virtual service"
    ),
    Setting("external_name", "other", "CNAME target of an external service", "The CNAME target of an external service"),
    Setting("dns_ttl", "duration", "TTL of the service's DNS records", "", bounds=(0, limits.DNS_TTL_S_MAX)),
    Setting(
        "default_ttl",
        "duration",
        "Lease TTL of registrations without one",
        "Lease TTL for registrations without one",
        stored_as="default_ttl_ms",
    ),
    Setting("publish_not_ready", "flag", "Also publish not_ready instances", ""),
    Setting(
        "min_healthy",
        "other",
        "Eviction brake: the fraction of ready instances to keep",
        bounds=(0, 1_000_000),
        stored_as="min_healthy_ppm",
    ),
    Setting(
        "brake_timeout",
        "duration",
        "How long the brake delays evictions",
        "How long min_healthy delays evictions, 1 s to 1 h (default 5 min)",
        stored_as="brake_timeout_ms",
    ),
    Setting(
        "prefer",
        "other",
        "Answer with the nearest instances: some of host,zone,region, in that order",
        "Answer with the first of these tiers that has enough ready instances",
        level=feature_levels.POLICIES,
    ),
    Setting(
        "prefer_min",
        "integer",
        "Ready instances that a preferred tier needs; with fewer, the next tier is used",
        "The ready instances that a preferred tier needs (default 1)",
        level=feature_levels.POLICIES,
        bounds=(1, 65_535),
    ),
    Setting(
        "use_priority",
        "flag",
        "Answer only with the ready instances that have the lowest priority value",
        level=feature_levels.POLICIES,
    ),
    Setting(
        "use_weight",
        "flag",
        "Choose the first address of a DNS answer by the weights of the instances",
        "The first record of an A or AAAA answer follows the weights",
        level=feature_levels.POLICIES,
    ),
    Setting(
        "max_addresses",
        "integer",
        "Most records in an A or AAAA answer, or 0 for no limit; 1 spreads the calls of clients that sort addresses, "
        "such as glibc",
        "The most records in an A or AAAA answer. 0 removes the limit. If absent, the limit is kept",
        level=feature_levels.MAX_ADDRESSES,
        bounds=(0, limits.DNS_ANSWERS_MAX),
        cleared_by="clears_max_addresses",
    ),
    Setting(
        "split",
        "other",
        "Percent of the traffic by tag, with at most two decimals; sum 100",
        level=feature_levels.POLICIES,
    ),
    Setting(
        "failover",
        "other",
        "Site to use when no local instance is ready, or '*' for any (repeatable, in order; replaces the list)",
        "The sites to try, in order, if no local instance is ready. * stands for all other sites",
        level=feature_levels.SITES,
    ),
    Setting(
        "aliases",
        "other",
        "Further DNS name, or *.NAME for a wildcard (repeatable; name all, or add --unset alias to drop the others)",
        "Further DNS names of the service",
        level=feature_levels.POLICIES,
    ),
    Setting(
        "allow_from",
        "other",
        "Service that may call this one in the mesh: a name in its namespace, NAMESPACE/SERVICE or NAMESPACE/* "
        "(repeatable; replaces the list)",
        "Who may call it in the mesh: SERVICE, NAMESPACE/SERVICE or NAMESPACE/*. If absent, the list is kept",
        level=feature_levels.MESH,
        cleared_by="clears_callers",
    ),
    Setting(
        "service_address",
        "flag",
        "Give the service one address that hosts balance, even before its first instance, or never. "
        "By default, `discovery settings` decides",
        "Whether it gets a service address. null follows the cluster. If absent, the choice is kept",
        level=feature_levels.SERVICE_ADDRESSES,
        cleared_by="clears_service_address",
    ),
    Setting(
        "active_host",
        "other",
        "The only host whose instances get calls, or * for replicas on any host. If absent, the choice is kept",
        level=feature_levels.ACTIVE_HOSTS,
        cleared_by="clears_active_host",
    ),
)
"""All settings, in the order in which the API and the command show them."""


BY_NAME: Final = {setting.name: setting for setting in SETTINGS}
RULES: Final = tuple(setting for setting in SETTINGS if setting.is_rule)
KEPT_IF_OMITTED: Final = tuple(setting for _, setting in sorted(BY_NAME.items()) if setting.cleared_by)
_FIELDS: Final = {setting.name: setting.field for setting in SETTINGS}


def values(spec: Service) -> dict[str, Any]:
    """Return the stored value of every setting, by its name."""
    stored = asdict(spec) | asdict(spec.policy or _NO_RULES)
    return {name: stored[field] for name, field in _FIELDS.items()}


def changed(spec: Service, **changes: Any) -> Service:
    """Return a service with other stored values for the named settings. A policy without any rule is dropped."""
    rules = {_FIELDS[name]: value for name, value in changes.items() if BY_NAME[name].is_rule}
    others = {_FIELDS[name]: value for name, value in changes.items() if not BY_NAME[name].is_rule}
    policy = replace(spec.policy or _NO_RULES, **rules)
    return replace(spec, policy=None if policy == _NO_RULES else policy, **others)


def levels(spec: Service) -> set[int]:
    """Return the feature levels that a service's settings need. The base level is always among them."""
    needed = {BY_NAME[name].level for name, value in values(spec).items() if value != _DEFAULTS[_FIELDS[name]]}
    if spec.has_routing:  # also a policy without any rule, which only validation rejects
        needed.add(feature_levels.POLICIES)
    if Handover.of(spec.active_host) or contenders(spec.active_host):
        needed.add(feature_levels.HANDOVERS)
    return needed | {feature_levels.BASE}
