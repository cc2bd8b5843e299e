"""Load a certificate at start-up, and reload it on SIGHUP or when its files change."""

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.credentials.renewal_scheduler import Renewer
from discovery.base.credentials.server_tls import Credentials, InvalidCertificate, TlsFiles, format_time, load
from discovery.base.system.file_changes import POLL_INTERVAL_S, ChangeDetector, Versions, versions
from discovery.base.system.tasks import wait_for_event

logger: Final = logging.getLogger(__name__)
WARNING_INTERVAL_S: Final = 24 * 3600.0


class CertReloader:
    """The credentials in use. If new files are invalid, it logs the error and keeps the previous credentials.

    Args:
        files: the paths of the files.
        name: the node id, or the host name that HTTP clients connect to.
        clock: returns the Unix time.
        load: reads and validates the files.
        renewer: renews the files, if this node has the CA key.
    """

    def __init__(
        self,
        files: TlsFiles,
        name: str,
        *,
        clock: Callable[[], float] = time.time,
        load: Callable[[TlsFiles, str], Credentials] = load,
        renewer: Renewer | None = None,
    ) -> None:
        self._renewer = renewer
        self._files, self._name, self._clock, self._load = files, name, clock, load
        self.current: Credentials | None = None
        """``None`` until valid files have been loaded; no TLS connection is possible before that."""
        self.load_error = ""
        """The error from loading the current files, or an empty string."""
        self._changes = ChangeDetector(self._versions())
        self._warned_at = 0.0
        self._loading = threading.Lock()  # so that an earlier reading cannot replace a later one
        self._reload_requested = asyncio.Event()
        self.reload()

    @property
    def expires(self) -> float:
        """The Unix time by which an operator must act; 0 if no certificate is loaded.

        While renewal works, this is the expiry of the CA rather than that of the certificate.
        """
        current = self.current
        if current is None:
            return 0.0
        if self._renewer is None or self.load_error or current.expires <= self._clock():
            return current.expires
        renewed_until = min(self._renewer.renews_until(self._files.cert), current.authority_expires)
        return max(current.expires, renewed_until)

    def reload(self) -> None:
        """Read the files. This blocks, and does not affect open connections."""
        with self._loading:
            self._reload()

    def _reload(self) -> None:
        self._changes.read = self._versions()
        try:
            new = self._load(self._files, self._name)
        except InvalidCertificate as error:
            self.load_error = str(error)
            effect = "keeping the previous one" if self.current else "TLS is unavailable until this is fixed"
            logger.error("cannot load the certificate: %s; %s", error, effect)
            return
        first, self.current, self.load_error = self.current is None, new, ""
        logger.info(
            "loaded the certificate %s%s, valid until %s",
            self._files.cert,
            "" if first else " for new connections",
            format_time(new.expires),
        )
        self._warn_about_validity()

    def poll(self) -> None:
        """Reload the files if they have changed and then stayed the same for one poll. Repeat expiry warnings daily."""
        if self._changes.poll(self._versions()):
            self.reload()
        elif self._clock() - self._warned_at >= WARNING_INTERVAL_S:
            self._warn_about_validity()

    async def run(self) -> None:
        """Poll forever. File access runs in a thread, so that a hung disk cannot block the event loop."""
        self._reload_requested.clear()  # the files have just been read
        while True:
            requested = await wait_for_event(self._reload_requested, POLL_INTERVAL_S)
            self._reload_requested.clear()
            await asyncio.to_thread(self.reload if requested else self.poll)

    def request_reload(self) -> None:
        """Make :meth:`run` reload the files now, as on SIGHUP."""
        self._reload_requested.set()

    def _warn_about_validity(self) -> None:
        now = self._clock()
        self._warned_at = now
        if self.current is None:
            return
        if warning := msgspec.structs.replace(self.current, expires=self.expires).validity_warning(now):
            level = logging.WARNING if self.current.not_before <= now < self.current.expires else logging.ERROR
            logger.log(level, "certificate needs attention: %s %s", self._files.cert, warning)

    def _versions(self) -> Versions:
        return versions((self._files.cert, self._files.key, self._files.ca))
