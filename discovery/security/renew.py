"""The short-lived process that renews a node's certificates: ``python -m discovery.security.renew REQUEST``.

It prints a :class:`discovery.security.renewal.Report` as JSON. A separate process keeps ``cryptography`` out of the
node's memory. An old node runs the newly installed version of this module, so both formats must stay compatible.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from pathlib import Path

import msgspec

from discovery.core import join_token
from discovery.errors import InvalidInput
from discovery.security import ca
from discovery.security.renewal import Managed, Report, Request, renewal_time
from discovery.security.server_tls import format_time
from discovery.system import user_files


def renew(request: Request, now: float) -> Report:
    """Replace the certificates that the CA issued and that are due. Errors are part of the report."""
    try:
        bundle, key = (user_files.read_pem(path).encode() for path in (request.ca, request.ca_key))
        authority = ca.find_authority(bundle, key)
    except user_files.InvalidFile as error:
        return Report(error=str(error))
    except InvalidInput as error:
        return Report(error=f"{request.ca_key}: {error.detail}")
    root = ca.describe(authority.cert)[0]
    if now < root.begins:  # a certificate with such dates would be useless once the clock is right
        return Report(error=f"the CA is not valid before {format_time(root.begins)}; check this host's clock")
    if now >= root.expires:
        return Report(error=f"the CA expired on {format_time(root.expires)}; replace it (docs/security.md)")
    managed: dict[str, Managed] = {}
    errors = []
    for path in request.certificates:
        try:
            if (result := _renew_file(path, authority, request.lifetime_s, now)) is not None:
                managed[path] = result
        except (user_files.InvalidFile, InvalidInput) as error:
            errors.append(str(error))
        except OSError as error:
            errors.append(f"cannot replace {path}: {error.strerror}")
    if not managed and not errors:
        errors.append(f"the CA of {request.ca_key} did not issue {' or '.join(request.certificates)}")
    return Report(authority.cert.decode(), root.expires, managed, "; ".join(errors))


def _renew_file(path: str, authority: ca.Pair, lifetime_s: float, now: float) -> Managed | None:
    """Renew the first certificate in a file if it is due. The rest, which may include the key, is kept."""
    text = user_files.read_pem(path)
    if not ca.is_issued_by(text.encode(), authority):
        return None
    ca_expires = ca.describe(authority.cert)[0].expires

    def due(pem: str) -> float | None:
        description = ca.describe(pem.encode())[0]
        return renewal_time(description.begins, description.expires, ca_expires, lifetime_s, now)

    renew_at = due(text)
    renewed = renew_at is not None and renew_at <= now
    if renewed:
        old = join_token.certificates(text)[0]
        text = text.replace(old, ca.extend(authority, old.encode(), lifetime_s / ca.DAY_S, now).decode(), 1)
        _replace(Path(path).resolve(), text.encode())
    return Managed("".join(join_token.certificates(text)), due(text), renewed)


def _replace(path: Path, content: bytes) -> None:
    """Replace a file atomically, keeping its mode. After a crash it has the old or the new content."""
    temporary = path.with_name(f".{path.name}.new")
    try:
        temporary.unlink(missing_ok=True)
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            os.fchmod(file.fileno(), path.stat().st_mode & 0o777)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)  # if a crash undoes the rename, the next start renews again
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(renew(msgspec.json.decode(sys.argv[1], type=Request), time.time())))
