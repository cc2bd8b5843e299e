"""Complete a registration that repeats what a ``GET`` returned, using the stored instance. No I/O.

A response has a lease object instead of a TTL, and hides the secrets of checks. Putting it back changes neither.
"""

from typing import Final

from msgspec.structs import replace

from discovery.api.schema.codec import reject
from discovery.api.schema.requests import Registration
from discovery.base.model import Check, Checks, Instance, InstanceRecord
from discovery.cluster.catalog.checks.redaction import HIDDEN, has_hidden_values, public_url

_HIDDEN_RULE: Final = (
    f"must have the real query string, header values and body: {HIDDEN} keeps the stored ones only if the check sends "
    "the same request to the same place"
)


def complete(registration: Registration, record: InstanceRecord | None, stored_ttl_ms: int | None) -> Registration:
    """Return the registration with the lease, the check secrets and the Consul node of the stored instance.

    Args:
        record, stored_ttl_ms: the stored instance and the TTL of its lease, if they exist.

    Raises:
        InvalidInput: a hidden value has no stored counterpart, or the Consul node differs.
    """
    shown, spec = registration.resubmission, registration.instance
    assert shown is not None
    stored = None if record is None else record.spec
    if spec.checks is not None:
        spec = replace(spec, checks=_checks(spec, spec.checks, stored))
    if shown.node:
        if stored is None or stored.node != shown.node:
            reject("node", "cannot be set: register on a Consul node with the Consul API, or omit it", shown.node)
        inherits = stored.inherits_address and stored.addresses == spec.addresses
        spec = replace(spec, node=stored.node, inherits_address=inherits, warning=stored.warning, local=stored.local)
    if stored is not None and stored.declared is not None:  # what a hold shows must not become the instance's own
        if spec.weight == stored.weight:
            spec = replace(spec, weight=stored.declared.weight)
        if spec.status == stored.status:
            registration = replace(registration, status_given=False)
    registration = replace(registration, instance=spec, resubmission=None)
    if record is None or not shown.lease or shown.lease != record.lease:
        return registration
    if registration.ttl_given and registration.ttl_ms != stored_ttl_ms:
        return replace(registration, holder=shown.lease)
    return replace(registration, ttl_ms=None, ttl_given=True, join=shown.lease)


def _checks(spec: Instance, checks: Checks, stored: Instance | None) -> Checks:
    """Return the checks with their secrets. Unchanged checks also keep their agent and its privileges."""
    old = None if stored is None else stored.checks
    items = tuple(
        _with_secrets(position, check, spec, stored) if has_hidden_values(check) else check
        for position, check in enumerate(checks.items)
    )
    if stored is not None and old is not None:
        if items == old.items and spec.addresses == stored.addresses:
            return old
        if items != checks.items and (old.loopback or old.local) and old.node != checks.node:
            reject("checks", _HIDDEN_RULE)  # on another agent, the same address is another host
    return replace(checks, items=items)


def _with_secrets(position: int, check: Check, spec: Instance, stored: Instance | None) -> Check:
    """Fill in hidden values from the stored check that sends the same request.

    Any other rule would let a client that cannot read a secret have it sent to a server of its own.
    """
    if stored is not None and stored.checks is not None:
        candidates = stored.checks.items
        for old in (*candidates[position : position + 1], *candidates):  # checks may differ only in their secrets
            secrets = dict(old.headers)
            headers = tuple((name, secrets.get(name, text) if text == HIDDEN else text) for name, text in check.headers)
            body = old.body if check.body == HIDDEN and old.body else check.body
            path = old.path if check.path == public_url(old.path) else check.path
            filled = replace(check, path=path, headers=headers, body=body)
            if _request(filled, spec) == _request(old, stored):
                return filled
    reject(f"checks[{position}]", _HIDDEN_RULE)


def _request(check: Check, spec: Instance) -> tuple[object, ...]:
    """Return what a check sends, and where."""
    host = check.target or spec.addresses[check.place]
    tls = check.tls, check.tls_server_name, check.tls_skip_verify
    return check.type, host, check.port, check.method, check.path, check.headers, check.body, tls
