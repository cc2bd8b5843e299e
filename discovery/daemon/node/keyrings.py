"""A node's files for the CA and for the cluster secret, and how each phase of a rotation changes them. It all blocks.

A phase first stores its result in a *journal*, and then replaces the files in an order in which they are valid after
each one. A node that crashed in between replaces the rest when it starts.
"""

import abc
import contextlib
import os
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Final

import msgspec
from msgspec.structs import replace

from discovery.base.access import trust
from discovery.base.config import cluster_secret
from discovery.base.config.schema import Config
from discovery.base.credentials import server_tls
from discovery.base.credentials.pem_files import in_memory
from discovery.base.credentials.renewal_scheduler import Renewer, run_module
from discovery.base.credentials.rotation_plan import Credential, Phase, Rotation, identify
from discovery.base.errors import ConfigError, Unavailable
from discovery.base.system import atomic_file, user_files
from discovery.security.identity import FormerCa, read_former

LINKS_MAX: Final = 3
"""A client can miss this many rotations of the CA and still verify the nodes."""
FORMER_MAX: Final = 8

Material = tuple[bytes, ...]
"""A new credential: the key or secret, followed by any certificates."""
Writes = tuple[tuple[str, bytes], ...]
"""Paths with their new contents, in the order of writing."""
Delete = Callable[[Path], None]
"""Deletes a file, so that the node does not put it back."""

_decode_result: Final = msgspec.msgpack.Decoder(list[bytes] | str).decode


def unlink(path: Path) -> None:
    """The :data:`Delete` for files that no node holds."""
    path.unlink(missing_ok=True)


def compute(name: str, *arguments: bytes) -> list[bytes]:
    """Call a function of :mod:`discovery.security.rotate` in a child process. Raises Unavailable."""
    result: list[bytes] | str = _decode_result(run_module("rotate", stdin=msgspec.msgpack.encode([name, arguments])))
    if isinstance(result, str):
        raise Unavailable(result)
    return result


class Journal(msgspec.Struct, frozen=True):
    """A rotation in progress. ``previous`` is the old secret, and ``pending`` what may not be written yet."""

    rotation: Rotation
    material: Material
    previous: bytes | None = None
    pending: Writes = ()


_decode_journal: Final = msgspec.json.Decoder(Journal).decode


class Keyring(abc.ABC):
    """The files of one credential. The constructor completes a phase that a crash interrupted.

    Its methods raise Unavailable if a file cannot be read or written.

    Raises:
        ConfigError: the journal is unreadable.
    """

    credential: ClassVar[Credential]

    def __init__(self, config: Config, delete: Delete = unlink) -> None:
        self._config = config
        self._delete = delete
        self._directory = Path(config.data_dir, "tls")
        self._path = self._directory / f"rotation-{self.credential}.json"
        self.journal: Journal | None = None
        try:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                self.journal = _decode_journal(self._path.read_bytes())
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(f"cannot read {self._path}: {error}; remove this member and join again") from error
        with contextlib.suppress(Unavailable):  # the files are valid, and the next step reports the error
            self.write_pending()

    @abc.abstractmethod
    def current(self) -> str:
        """Return the ID of the credential in use."""

    @abc.abstractmethod
    def obstacle(self) -> str:
        """Return why this node cannot rotate the credential, or an empty string. The text follows the node's ID."""

    @abc.abstractmethod
    def create(self) -> Material:
        """Return a new credential."""

    @abc.abstractmethod
    def _changes(self, journal: Journal) -> Journal:
        """Return the journal of a phase with the writes that it needs."""

    def enter(self, rotation: Rotation, phase: Phase, material: Material = ()) -> None:
        """Carry out a phase. Only ``accept`` takes the new credential."""
        rotation = replace(rotation, phase=phase)
        journal = Journal(rotation, material) if material else self.journal
        assert journal is not None
        with self._file_access():
            self._store(self._changes(replace(journal, rotation=rotation)))
            self.write_pending()

    def add_holder(self, incarnation: str) -> None:
        """Record that a member is about to receive the new credential."""
        assert self.journal is not None
        rotation = self.journal.rotation
        if incarnation not in rotation.holders:
            with self._file_access():
                self._store(replace(self.journal, rotation=replace(rotation, holders=rotation.holders | {incarnation})))

    def write_pending(self) -> None:
        """Write the files of the journal's phase, unless that is done."""
        if self.journal is not None and self.journal.pending:
            with self._file_access():
                for path, content in self.journal.pending:
                    atomic_file.rewrite(path, content)
                self._store(replace(self.journal, pending=()))

    def finish(self) -> str:
        """Forget the rotation, and return a note for the operator or an empty string."""
        with self._file_access():
            self._delete(self._path)
        self.journal = None
        return ""

    def _store(self, journal: Journal) -> None:
        self._directory.mkdir(0o700, exist_ok=True)
        atomic_file.rewrite(self._path, msgspec.json.encode(journal))
        self.journal = journal

    @contextlib.contextmanager
    def _file_access(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise Unavailable(f"cannot write {error.filename or self._directory}: {error.strerror}") from error
        except (user_files.InvalidFile, server_tls.InvalidCertificate) as error:
            raise Unavailable(str(error)) from error


class CaKeyring(Keyring):
    """The CA's key and certificates, and the node's certificates that it issued. Each gets a new key too.

    Attributes:
        renewer: ``None`` without the CA key. Set it after construction, because it needs completed files.
        former: the certificates of the CAs that were dropped last, as PEM.
        clock: returns the Unix time for the end of their trust.
    """

    credential = "ca"

    def __init__(self, config: Config, delete: Delete = unlink) -> None:
        self.renewer: Renewer | None = None
        self.former = ""
        self.clock: Callable[[], float] = time.time
        self._former_path = Path(config.data_dir, "tls", "former-ca.pem")
        super().__init__(config, delete)

    def write_pending(self) -> None:
        super().write_pending()
        with contextlib.suppress(user_files.InvalidFile):
            self.former = user_files.read_pem(self._former_path)

    def current(self) -> str:
        with self._file_access():
            return identify(_read(self._config.tls.ca_key) if self._config.tls.ca_key else None)

    def obstacle(self) -> str:
        tls = self._config.tls
        if self.renewer is None:
            return "does not have the CA key (tls.ca_key); replace your own CA by hand (docs/deploy/own-ca.md)"
        if self.renewer.report.error:
            self.renewer.check()
        if self.renewer.report.error:
            return f"cannot renew its certificate: {self.renewer.report.error}"
        if tls.cert not in self.renewer.report.managed:
            return f"has a certificate of another CA ({tls.cert}); issue one with the cluster's CA"
        if self._config.http.client_ca and Path(self._config.http.client_ca).resolve() == Path(tls.ca).resolve():
            return "verifies clients with tls.ca and would lock them out; set http.client_ca to a copy of that file"
        pairs = self._pairs()
        paths = (tls.ca, tls.ca_key, *pairs, *(cert for certs in pairs.values() for cert in certs))
        path = next((path for path in paths if not _is_replaceable(path)), "")
        return f"cannot replace {path}; move it to {self._directory}, or make its directory writable" if path else ""

    def _pairs(self) -> dict[str, list[str]]:
        """Return the paths of the certificates that the CA issued, by the path of their key."""
        assert self.renewer is not None
        pairs: dict[str, list[str]] = {}
        config = self._config
        for cert, key in dict.fromkeys([(config.tls.cert, config.tls.key), (config.http.cert, config.http.key)]):
            if cert in self.renewer.report.managed:
                pairs.setdefault(key, []).append(cert)
        return pairs

    def create(self) -> Material:
        with self._file_access():
            return tuple(compute("successor", _read(self._config.tls.ca), _read(self._config.tls.ca_key)))

    def enter(self, rotation: Rotation, phase: Phase, material: Material = ()) -> None:
        assert self.renewer is not None
        with self.renewer.lock:
            super().enter(rotation, phase, material)

    def _changes(self, journal: Journal) -> Journal:
        tls = self._config.tls
        key, cert, _ = journal.material
        bundle = _certificates(tls.ca)
        if journal.rotation.phase == "accept":
            content = b"".join(dict.fromkeys([*bundle, cert]))
            with in_memory(content) as path:  # two CAs of one name need certificates with key identifiers
                server_tls.load(server_tls.TlsFiles(tls.cert, tls.key, path), self._config.id)
            return replace(journal, pending=((tls.ca, content),))
        if journal.rotation.phase == "use":
            writes = [write for pair in self._pairs().items() for write in self._reissue(*pair, journal.material)]
            return replace(journal, pending=(*writes, (tls.ca_key, key)))
        former = [FormerCa.dropped(pem.decode(), self.clock()) for pem in dict.fromkeys(bundle) if pem != cert]
        former += [ca for ca in read_former(self.former) if ca.pem.encode() not in bundle]
        content = "".join(map(str, former[:FORMER_MAX])).encode()
        return replace(journal, pending=((str(self._former_path), content), (tls.ca, cert)))

    def distrust(self) -> None:
        """Make services stop trusting the former CAs."""
        if (text := "".join(trust.certificates(self.former))) != self.former:
            with self._file_access():
                atomic_file.rewrite(self._former_path, text.encode())
            self.former = text

    def _reissue(self, key_path: str, cert_paths: Sequence[str], material: Material) -> Iterator[tuple[str, bytes]]:
        """Return the writes for one key and its certificates."""
        ca_key, ca_cert, link = material
        chains = [_certificates(path) for path in cert_paths]
        lifetime_s = str(self._config.tls.cert_lifetime).encode()
        key, *leaves = compute("reissue", ca_cert, ca_key, lifetime_s, *(chain[0] for chain in chains))
        files = {
            path: b"".join([leaf, link, *chain[1:LINKS_MAX]])
            for path, leaf, chain in zip(cert_paths, leaves, chains, strict=True)
        }
        return key_writes(key_path, key, files)


class SecretKeyring(Keyring):
    """The cluster secret; see :func:`discovery.base.config.cluster_secret.in_use` for its files."""

    credential = "secret"

    def secrets(self) -> tuple[bytes | None, ...]:
        """Return the secret that this node proves, followed by any other that it accepts."""
        journal = self.journal
        if journal is None:
            with self._file_access():
                return (cluster_secret.in_use(self._config.raft.secret_file, self._config.data_dir),)
        old, new = journal.previous, journal.material[0]
        return {"accept": (old, new), "use": (new, old), "drop": (new,)}[journal.rotation.phase]

    def current(self) -> str:
        return identify(self.secrets()[0])

    def obstacle(self) -> str:
        if self._config.tls.cert or self.secrets()[0] is not None:
            return ""
        return "has neither a certificate nor a secret; restart all nodes with --raft-secret-file"

    def create(self) -> Material:
        return (secrets.token_hex(32).encode(),)

    def _changes(self, journal: Journal) -> Journal:
        if journal.rotation.phase == "accept":
            return replace(journal, previous=self.secrets()[0])
        if journal.rotation.phase == "drop":
            return journal
        return replace(journal, pending=tuple(secret_writes(self._config, journal.material[0])))

    def finish(self) -> str:
        """Also update the configured file if this node may write it, so that it works with an empty data directory."""
        assert self.journal is not None
        configured, note = self._config.raft.secret_file, ""
        try:
            if configured:
                atomic_file.rewrite(configured, self.journal.material[0] + b"\n", self._config.id)
        except OSError as error:
            stored = cluster_secret.stored_paths(self._config.data_dir)[0]
            note = (
                f"{self._config.id} cannot write {configured} ({error.strerror}), and uses {stored} instead; "
                "give that secret to any node that you start with an empty data directory"
            )
        return super().finish() + note


def key_writes(key_path: str, key: bytes, files: Mapping[str, bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield the writes that replace a key and its certificate files. The key's file holds both keys meanwhile."""
    yield key_path, _read(key_path) + key
    yield from ((path, content) for path, content in files.items() if path != key_path)
    yield key_path, files.get(key_path, b"") + key


def secret_writes(config: Config, secret: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the writes that make a node use a secret in place of any configured one."""
    stored, marker = cluster_secret.stored_paths(config.data_dir)
    yield str(stored), secret + b"\n"
    if config.raft.secret_file:
        yield str(marker), identify(cluster_secret.read(config.raft.secret_file)).encode()


def _read(path: str) -> bytes:
    return user_files.read_pem(path).encode()


def _certificates(path: str) -> list[bytes]:
    return [pem.encode() for pem in trust.certificates(user_files.read_pem(path))]


def _is_replaceable(path: str) -> bool:
    return os.access(Path(path).resolve().parent, os.W_OK) and os.access(path, os.W_OK)
