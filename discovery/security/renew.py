"""The short-lived process that renews a node's certificates: ``python -m discovery.security.renew REQUEST``.

It prints a :class:`.renewal_plan.RenewalOutcome` as JSON. A separate process keeps ``cryptography`` out of the node's
memory. An old node runs the newly installed version of this module, so both formats must stay compatible.
"""

import contextlib
import sys
import time

import msgspec

from discovery.base.access import trust
from discovery.base.credentials.renewal_plan import Managed, RenewalOutcome, Request, renewal_time
from discovery.base.credentials.server_tls import format_time
from discovery.base.errors import InvalidInput
from discovery.base.system import atomic_file, user_files
from discovery.security import ca


def renew(request: Request, now: float) -> RenewalOutcome:
    """Renew the CA and the certificates that it issued, if they are due. Errors are part of the report."""
    try:
        bundle, key = (user_files.read_pem(path).encode() for path in (request.ca, request.ca_key))
        authority = ca.find_authority(bundle, key)
    except user_files.InvalidFile as error:
        return RenewalOutcome(error=str(error))
    except InvalidInput as error:
        return RenewalOutcome(error=f"{request.ca_key}: {error.detail}")
    root = ca.describe(authority.cert)[0]
    if now < root.begins:  # a certificate with such dates would be useless once the clock is right
        return RenewalOutcome(error=f"the CA is not valid before {format_time(root.begins)}; check this host's clock")
    if now >= root.expires:
        return RenewalOutcome(error=f"the CA expired on {format_time(root.expires)}; replace it (docs/security.md)")
    if root.expires - now <= min(root.expires - root.begins, ca.CA_DAYS * ca.DAY_S) / 2:
        with contextlib.suppress(OSError):  # the warnings before its expiry ask the operator to replace it
            authority, bundle = _renew_authority(request.ca, bundle, authority, now)
        root = ca.describe(authority.cert)[0]
    managed: dict[str, Managed] = {}
    errors = []
    for path in request.certificates:
        try:
            result = _renew_file(path, authority, request.lifetime_s, request.hosts.get(path, ""), now)
            if result is not None:
                managed[path] = result
        except (user_files.InvalidFile, InvalidInput) as error:
            errors.append(str(error))
        except OSError as error:
            errors.append(f"cannot replace {path}: {error.strerror}")
    if not managed and not errors:
        errors.append(f"the CA of {request.ca_key} did not issue {' or '.join(request.certificates)}")
    return RenewalOutcome(authority.cert.decode(), root.expires, managed, "; ".join(errors), _public(bundle.decode()))


def _renew_authority(path: str, bundle: bytes, authority: ca.Pair, now: float) -> tuple[ca.Pair, bytes]:
    """Add a longer certificate for the CA's key to the bundle. The old one stays, because join tokens pin it."""
    cert = ca.extend_authority(authority, now)
    atomic_file.rewrite(path, cert + bundle)
    return ca.Pair(cert, authority.key), cert + bundle


def _public(text: str) -> str:
    return "".join(trust.certificates(text))


def _renew_file(path: str, authority: ca.Pair, lifetime_s: float, host: str, now: float) -> Managed | None:
    """Renew the first certificate in a file if it is due or lacks ``host``.

    The rest of the file, which may include the key, is kept. So are former hosts, which clients may still use.
    """
    text = user_files.read_pem(path)
    if not ca.is_issued_by(text.encode(), authority):
        return None
    ca_expires = ca.describe(authority.cert)[0].expires

    def due(pem: str) -> float | None:
        description = ca.describe(pem.encode())[0]
        return renewal_time(description.begins, description.expires, ca_expires, lifetime_s, now)

    renew_at = due(text)
    current = ca.describe(text.encode())[0]
    lacks_host = bool(host) and host not in (*current.names, *current.addresses)
    is_due = renew_at is not None and renew_at <= now
    renewed = lacks_host or is_due
    if renewed:
        old, *links = trust.certificates(text)
        new = ca.extend(authority, old.encode(), lifetime_s / ca.DAY_S, now, host=host).decode()
        text = text.replace(old, new, 1)
        for link in links:  # one that expires first would count as the end of the chain
            if ca.describe(link.encode())[0].expires < ca.describe(text.encode())[0].expires:
                text = text.replace(link, "", 1)
        atomic_file.rewrite(path, text.encode())
    return Managed(_public(text), due(text), renewed)


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(renew(msgspec.json.decode(sys.argv[1], type=Request), time.time())))
