"""The *canonical* form of records: without the fields of the feature levels that a record does not need.

Sizes and digests are computed from this form, so a new field changes neither for an old log entry. Everything else
may encode the record itself, because decoders ignore trailing fields that they do not know.
"""

from typing import Any, Final

from msgspec.structs import asdict, astuple, replace

from discovery.base import feature_levels, service_settings
from discovery.base.model import (
    Check,
    Checks,
    Declared,
    Instance,
    InstanceRecord,
    Policy,
    Service,
    ServiceRecord,
    Token,
)

# The number of fields that earlier feature levels know.
_BASIC_CHECK_FIELDS: Final = Check.__struct_fields__.index("method")
_BASIC_INSTANCE_FIELDS: Final = Instance.__struct_fields__.index("node")
_EXTENDED_INSTANCE_FIELDS: Final = Instance.__struct_fields__.index("host")
_POSITIONED_INSTANCE_FIELDS: Final = Instance.__struct_fields__.index("mirror")
_MIRRORED_INSTANCE_FIELDS: Final = Instance.__struct_fields__.index("follows_host")
_FOLLOWING_INSTANCE_FIELDS: Final = Instance.__struct_fields__.index("declared")
_MARKED_INSTANCE_FIELDS: Final = Instance.__struct_fields__.index("doubt")
_MARKED_RECORD_FIELDS: Final = InstanceRecord.__struct_fields__.index("registrant")
_HELD_FIELDS: Final = Declared.__struct_fields__.index("is_inactive")
_BASIC_TOKEN_FIELDS: Final = Token.__struct_fields__.index("creator")

_SERVICE_FIELD_LEVELS: Final = {
    "namespace": feature_levels.BASE,
    "name": feature_levels.BASE,
    "policy": feature_levels.POLICIES,
    **{setting.field: setting.level for setting in service_settings.SETTINGS},
}


def canonical_checks(checks: Checks | None) -> Any:
    """Return a value that encodes the checks of an instance in canonical form."""
    if checks is None or checks.is_extended:
        return checks
    return checks.node, [astuple(check)[:_BASIC_CHECK_FIELDS] for check in checks.items]


def canonical_record(record: InstanceRecord) -> Any:
    """Return a value that encodes an instance in canonical form."""
    spec = record.spec
    if spec.declared is not None and not spec.is_inactive:
        spec = replace(spec, declared=astuple(spec.declared)[:_HELD_FIELDS])
        record = replace(record, spec=spec)
    if record.registrant is not None:
        return record
    if spec.doubt or record.marked_ms:
        return astuple(record)[:_MARKED_RECORD_FIELDS]
    if spec.declared or spec.status_is_reported or spec.marks:
        fields = astuple(spec)[:_MARKED_INSTANCE_FIELDS]
    elif spec.follows_host:
        fields = astuple(spec)[:_FOLLOWING_INSTANCE_FIELDS]
    elif spec.mirror is not None:
        fields = astuple(spec)[:_MIRRORED_INSTANCE_FIELDS]
    elif spec.has_position:
        fields = astuple(spec)[:_POSITIONED_INSTANCE_FIELDS]
    elif spec.is_extended:
        fields = astuple(spec)[:_EXTENDED_INSTANCE_FIELDS]
    else:
        before_checks = astuple(spec)[: _BASIC_INSTANCE_FIELDS - 1]
        fields = (*before_checks, canonical_checks(spec.checks))
    return fields, record.lease, record.create_revision, record.mod_revision, record.version


def canonical_settings(record: ServiceRecord) -> Any:
    """Return a value that encodes service settings in canonical form."""
    level = max(service_settings.levels(record.spec))
    return _known_fields(record.spec, level), *astuple(record)[1:]


def _known_fields(settings: Service | Policy, level: int) -> tuple[Any, ...]:
    known = [value for field, value in asdict(settings).items() if _SERVICE_FIELD_LEVELS[field] <= level]
    return tuple(_known_fields(value, level) if isinstance(value, Policy) else value for value in known)


def canonical_token(token: Token) -> Any:
    """Return a value that encodes a token in canonical form."""
    return astuple(token)[:_BASIC_TOKEN_FIELDS] if token == token.basic() else token
