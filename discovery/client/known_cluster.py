"""What a host has learned about its cluster: the members, and the CAs in its CA file.

The record is beside the CA file; for ``ca.pem`` it is ``ca.cluster.json``. A profile that names the CA file takes its
members from there, so the profile itself is never rewritten. A daemon may own both files without being able to choose
which token file root sends to the cluster.
"""

import dataclasses
import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from discovery.base.access import trust
from discovery.base.retry import server_list
from discovery.base.system import atomic_file, user_files

DEPARTED_MAX: Final = 256


@dataclass(frozen=True)
class KnownCluster:
    """The contents of the record.

    Attributes:
        members: the URLs of the members.
        departed: the URLs of earlier members, oldest first.
        authorities: the fingerprints of the CA certificates that the cluster trusts.
        external, former_external: the current and the earlier external URLs.
    """

    members: tuple[str, ...] = ()
    departed: tuple[str, ...] = ()
    authorities: tuple[str, ...] = ()
    external: tuple[str, ...] = ()
    former_external: tuple[str, ...] = ()

    def servers(self, configured: Sequence[str]) -> tuple[str, ...]:
        """Return the configured servers, except members that have left, and then the other members and external URLs.

        A profile with an external URL and no member is that of a host which cannot reach the members, so it gets none.
        """
        has_external = any(url in configured for url in (*self.external, *self.former_external))
        has_member = any(url in configured for url in (*self.members, *self.departed))
        is_outside = bool(self.external) and has_external and not has_member
        members = [] if is_outside else server_list.usable(configured, self.members)
        remaining = [url for url in configured if url not in self.departed]
        urls = dict.fromkeys((*remaining, *members, *server_list.usable(configured, self.external)))
        # A former external URL stays as the last resort, in case its successor does not work.
        return tuple(sorted(urls, key=lambda url: url in self.former_external))

    def with_members(self, entries: Iterable[str]) -> KnownCluster:
        """Return the record for the current members. Only HTTPS URLs count, and a list without any changes nothing."""
        entries = list(entries)
        members = _secure_urls(entries)
        if not members:
            return self
        external = _secure_urls(server_list.external_urls(entries))
        return dataclasses.replace(
            self,
            members=members,
            departed=_departed((*self.departed, *self.members), members),
            external=external,
            former_external=_departed((*self.former_external, *self.external), external),
        )


def _departed(earlier: Sequence[str], current: Sequence[str]) -> tuple[str, ...]:
    departed = [url for url in dict.fromkeys(earlier) if url not in current]
    del departed[DEPARTED_MAX // 2 : -DEPARTED_MAX // 2]  # a profile lists either the first URLs or recent ones
    return tuple(departed)


def _secure_urls(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(url for url in server_list.complete_urls(texts) if url.startswith("https://")))


def target(ca_file: Path) -> Path:
    """Return the file that a CA file links to, or the CA file itself. Only one link is followed."""
    try:
        return ca_file.parent / ca_file.readlink()
    except OSError:
        return ca_file


def record_path(ca_file: Path) -> Path:
    """Return the path of the record that belongs to a CA file."""
    file = target(ca_file)
    return file.parent / f"{file.stem}.cluster.json"


def load(ca_file: Path) -> KnownCluster:
    """Return the record of a CA file. A missing or damaged one is empty."""
    try:
        document = json.loads(user_files.read_bytes(record_path(ca_file)))
        members = tuple(map(str, document["members"]))
        departed = tuple(map(str, document["departed"]))
        authorities = tuple(map(str, document["authorities"]))
        external = _secure_urls(map(str, document.get("external", ())))  # both are optional
        former_external = tuple(map(str, document.get("former_external", ())))
    except ValueError, KeyError, TypeError, RecursionError:
        return KnownCluster()
    return KnownCluster(_secure_urls(members), departed, authorities, external, former_external)


def update(ca_file: Path, members: Iterable[str], bundle: trust.Bundle | None) -> KnownCluster:
    """Store the members and the CAs, and return the record. Each file is replaced atomically, and only if it changes.

    Raises:
        OSError: a file cannot be read or replaced.
        ValueError: the CA file holds a malformed certificate.
    """
    previous = load(ca_file)
    current = previous.with_members(members)
    if bundle is not None:
        file = target(ca_file)
        content = _read(file)
        merged = trust.merge(content.decode("latin-1"), bundle, previous.authorities).encode("latin-1")
        if merged != content:
            atomic_file.write(file, merged, atomic_file.PUBLIC)
        current = dataclasses.replace(current, authorities=trust.fingerprints(bundle.trusted))
    if current != previous:
        text = json.dumps(dataclasses.asdict(current), indent=2) + "\n"
        atomic_file.write(record_path(ca_file), text.encode(), atomic_file.PUBLIC)
    return current


def _read(file: Path) -> bytes:
    """Read a CA file, but not through a link: root would publish whatever the directory's owner has linked to."""
    try:
        with open(os.open(file, os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0)), "rb") as stream:
            return stream.read()
    except FileNotFoundError:
        return b""
