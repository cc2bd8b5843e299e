"""The certificate in use: read at the start, on SIGHUP and when its files change; kept when the new ones do not fit."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable
from typing import Final

from discovery.security.server_tls import Credentials, InvalidCertificate, TlsFiles, format_time, load

_log: Final = logging.getLogger(__name__)
POLL_INTERVAL_S: Final = 2.0
WARNING_INTERVAL_S: Final = 24 * 3600.0


class CertReloader:
    """The credentials in use. Follows the files; keeps the old ones when the new ones do not fit, and says so.

    Args:
        files: where they are.
        name: own id, or the host that clients of the HTTP API ask for.
        wall: seconds since 1970.
        load: reads and judges the files.
    """

    def __init__(
        self,
        files: TlsFiles,
        name: str,
        *,
        wall: Callable[[], float] = time.time,
        load: Callable[[TlsFiles, str], Credentials] = load,
    ) -> None:
        self._files, self._name, self._wall, self._load = files, name, wall, load
        self.current: Credentials | None = None
        """``None``: the files did not fit yet, and nobody can be spoken to."""
        self.load_error = ""
        """Why the files as they are now do not fit, or an empty text."""
        self._loaded_signature = self._polled_signature = self._signature()
        self._warned_at = 0.0
        self._reload_requested: asyncio.Event | None = None
        self.reload()

    def reload(self) -> None:
        """Read the files, blocking. Connections that stand go on as they are."""
        self._loaded_signature = self._signature()
        try:
            new = self._load(self._files, self._name)
        except InvalidCertificate as error:
            self.load_error = str(error)
            kept = "the one before stays in use" if self.current else "nobody can be spoken to until it is mended"
            _log.error("certificate: %s; %s", error, kept)
            return
        first, self.current, self.load_error = self.current is None, new, ""
        _log.info(
            "certificate: %s is in use%s, valid until %s",
            self._files.cert,
            "" if first else " for new connections",
            format_time(new.expires),
        )
        self._warn_about_validity()

    def poll(self) -> None:
        """Read the files again if they are others and have stayed the same since the last look; remind of the end."""
        seen, self._polled_signature = self._polled_signature, self._signature()
        if self._polled_signature != self._loaded_signature and self._polled_signature == seen:
            self.reload()
        elif self._wall() - self._warned_at >= WARNING_INTERVAL_S:
            self._warn_about_validity()

    async def run(self) -> None:
        """Look for ever, in a thread: the disk may stand still, the loop must not."""
        self._reload_requested = asyncio.Event()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._reload_requested.wait()
            asked = self._reload_requested.is_set()
            self._reload_requested.clear()
            await asyncio.to_thread(self.reload if asked else self.poll)

    def request_reload(self) -> None:
        """Have :meth:`run` read the files now (SIGHUP)."""
        if self._reload_requested is not None:
            self._reload_requested.set()

    def _warn_about_validity(self) -> None:
        now = self._wall()
        self._warned_at = now
        trouble = self.current.validity_warning(now) if self.current is not None else ""
        if self.current is not None and trouble:
            level = logging.WARNING if self.current.not_before <= now < self.current.expires else logging.ERROR
            _log.log(level, "certificate: %s %s", self._files.cert, trouble)

    def _signature(self) -> tuple[tuple[int, ...], ...]:
        return tuple(_file_signature(path) for path in (self._files.cert, self._files.key, self._files.ca))


def _file_signature(path: str) -> tuple[int, ...]:
    try:
        found = os.stat(path)
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_mtime_ns
