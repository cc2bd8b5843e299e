"""A node's certificates: their renewal and rotation, and the pause of lease expiry while clients reject them."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from discovery.api.join.authority import Authority
from discovery.base.access import trust
from discovery.base.conditions import CERTIFICATE_FILES, Condition
from discovery.base.config.addresses import external_host
from discovery.base.config.schema import Config
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.credentials.renewal_plan import Request
from discovery.base.credentials.renewal_scheduler import Renewer
from discovery.base.credentials.rotation_plan import COMMANDS, Credential
from discovery.base.credentials.server_tls import TlsFiles
from discovery.base.errors import ConfigError, Unavailable
from discovery.cluster.feed.frames import Sample
from discovery.cluster.lease.leadership import Leadership
from discovery.cluster.lease.pause import PAUSE_S_MAX, CertificatePause
from discovery.cluster.raft.transport.pool import Transport
from discovery.daemon.node.keyrings import CaKeyring, Delete, Keyring, SecretKeyring, unlink
from discovery.security.identity import read_former

logger: Final = logging.getLogger(__name__)

PAUSE_POLL_S: Final = 0.2


class Certificates:
    """The credentials of a node. The constructor renews expired certificates, and blocks.

    Invalid certificates do not prevent the start: the node can still serve DNS.

    Attributes:
        renewer: ``None`` without ``tls.ca_key``.
        peer: holds the peer certificate; ``None`` without mutual TLS.
        authority: what hosts need to join; ``None`` without ``tls.ca_key``.

    Raises:
        ConfigError: the cluster secret or the state of a rotation is unreadable.
    """

    def __init__(self, config: Config, leadership: Leadership, delete: Delete = unlink) -> None:
        tls = config.tls
        paths = tuple(dict.fromkeys(filter(None, (tls.cert, config.http.cert))))
        self._ca, self._secret = CaKeyring(config, delete), SecretKeyring(config, delete)
        self.keyrings: Mapping[Credential, Keyring] = {"ca": self._ca, "secret": self._secret}
        try:
            self.secrets = self._secret.secrets()
        except Unavailable as error:
            raise ConfigError(f"cannot use the cluster secret: {error.detail}") from error
        hosts = {config.http.cert: external_host(config)}
        self.renewer = Renewer(Request(tls.ca, tls.ca_key, paths, tls.cert_lifetime, hosts)) if tls.ca_key else None
        self._ca.renewer = self.renewer
        files = TlsFiles(tls.cert, tls.key, tls.ca)
        self.peer = CertReloader(files, config.id, renewer=self.renewer) if tls.cert else None
        self.authority = None if self.renewer is None else Authority(self.renewer, config.http.cert, self)
        self._leadership = leadership
        self._is_pausing = False  # whether this node leads and its lease clock is stopped

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Date identities and dropped CAs by another source of the Unix time."""
        self._ca.clock = clock
        if self.authority is not None:
            self.authority.clock = clock

    def former_authorities(self) -> str:
        """Return the certificates of the CAs that were dropped last."""
        return self._ca.former

    def are_services_renewing(self) -> bool:
        """Return whether running services may still have identities of a CA that was just dropped."""
        return any(ca.is_being_replaced(self._ca.clock()) for ca in read_former(self._ca.former))

    def unfinished_command(self) -> str:
        """Return the command that finishes a rotation in progress, or an empty string."""
        return next((COMMANDS[name] for name, keyring in self.keyrings.items() if keyring.journal is not None), "")

    def secret(self) -> bytes | None:
        """Return the cluster secret in use."""
        return self.secrets[0]

    def bundle_digest(self) -> str:
        """Return the digest of the CAs that this node tells clients to trust, or an empty string."""
        return "" if self.authority is None else self.authority.digest

    def links(self) -> int:
        """Return how many earlier CAs the HTTPS certificate is linked to; 0 if another CA issued it."""
        if self.authority is None or not self.authority.digest:
            return 0
        return len(trust.certificates(self.authority.certificates().chain)) - 1

    async def activate(self, credential: Credential, transport: Transport, reloaders: Iterable[CertReloader]) -> None:
        """Make new connections use the files of a credential. Raises Unavailable."""
        if credential == "secret":
            secrets = await asyncio.to_thread(self._secret.secrets)
            if secrets[0] is None and self.secrets[0] is not None:
                raise Unavailable("its file is missing")
            self.secrets = secrets
            transport.set_secrets(*secrets)
            return
        assert self.renewer is not None
        await asyncio.to_thread(self.renewer.check)
        for reloader in reloaders:
            await asyncio.to_thread(reloader.reload)
            if reloader.load_error:
                raise Unavailable(reloader.load_error)

    async def pause_expiry(self, https: CertReloader) -> None:
        """Keep the lease clock stopped whenever clients reject the HTTPS certificate. Runs forever."""
        pause, leadership = CertificatePause(), self._leadership
        while True:
            current = https.current
            validity = None if current is None else (current.not_before, current.expires)
            leadership.paused = pause.update(validity, time.time(), time.monotonic())
            is_pausing = leadership.paused and leadership.ready
            if is_pausing and not self._is_pausing:
                logger.warning(
                    "lease expiry is paused for at most %d hours, because clients reject this node's HTTPS "
                    "certificate and cannot send heartbeats; replace the certificate",
                    PAUSE_S_MAX // 3600,
                )
            elif self._is_pausing and not leadership.paused:
                logger.info("lease expiry has resumed")
            self._is_pausing = is_pausing
            await asyncio.sleep(PAUSE_POLL_S)

    def samples(self) -> Iterator[Sample]:
        """Yield the metrics of the renewal and the pause."""
        yield Sample("lease_expiry_paused", (), int(self._is_pausing))
        is_failing = self.renewer is not None and bool(self.renewer.report.error)
        yield Sample("tls_certificate_renewal_failing", (), int(is_failing))

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the files of the peer certificate are invalid."""
        if self.peer is not None and self.peer.load_error:
            yield CERTIFICATE_FILES
