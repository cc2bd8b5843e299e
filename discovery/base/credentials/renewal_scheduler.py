"""Schedule the renewal of a node's certificates, which :mod:`discovery.security.renew` does in a child process."""

import asyncio
import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.credentials.renewal_plan import RenewalOutcome, Request
from discovery.base.errors import Unavailable

logger: Final = logging.getLogger(__name__)
POLL_INTERVAL_S: Final = 0.5
CHECK_INTERVAL_S: Final = 3600.0
"""The files are checked this often even if nothing is due, so that a missing CA key is reported early."""
RETRY_S_MAX: Final = 60.0
TIMEOUT_S: Final = 30.0


def run_child(request: Request) -> RenewalOutcome:
    """Run the renewal process and return its report. Blocks."""
    try:
        return msgspec.json.decode(run_module("renew", msgspec.json.encode(request).decode()), type=RenewalOutcome)
    except Unavailable as error:
        return RenewalOutcome(error=error.detail)
    except msgspec.MsgspecError as error:
        return RenewalOutcome(error=f"cannot decode the output of the renew process: {error}")


def run_module(name: str, *arguments: str, stdin: bytes = b"") -> bytes:
    """Run a module of this package in a child process, and return its output. Blocks. Raises Unavailable."""
    command = [sys.executable, "-P", "-m", f"discovery.security.{name}", *arguments]
    try:
        result = subprocess.run(  # noqa: S603 -- this interpreter and a fixed module
            command, input=stdin, capture_output=True, timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise Unavailable(f"the {name} process timed out after {TIMEOUT_S:.0f} s") from None
    except OSError as error:
        raise Unavailable(f"cannot start the {name} process: {error.strerror}") from error
    if result.returncode:
        reason = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise Unavailable(f"the {name} process exited with code {result.returncode}: {reason}")
    return result.stdout


class Renewer:
    """The renewal of one node's certificates. The constructor blocks while it renews those that are due.

    Args:
        clock: returns the Unix time.
        renew: performs a renewal.

    Attributes:
        report: the result of the last attempt.
        lock: held by whichever thread changes the files.
    """

    def __init__(
        self,
        request: Request,
        *,
        clock: Callable[[], float] = time.time,
        renew: Callable[[Request], RenewalOutcome] = run_child,
    ) -> None:
        self.request: Final = request
        self._clock, self._renew = clock, renew
        self.report = RenewalOutcome()
        self.lock: Final = threading.RLock()
        self._checked_at = self._next_check_at = self._logged_at = 0.0
        self._check_requested = False
        self.check()

    def renews_until(self, path: str) -> float:
        """Return until when renewal keeps a certificate valid, which is the CA's expiry; 0 if it is not renewed."""
        report = self.report
        return report.ca_expires if path in report.managed and not report.error else 0.0

    def request_check(self) -> None:
        """Make :meth:`run` check the files now, as on SIGHUP."""
        self._check_requested = True

    def is_due(self) -> bool:
        """Return whether the files must be checked, which includes that the clock was set back."""
        return self._check_requested or not self._checked_at <= self._clock() < self._next_check_at

    def check(self) -> bool:
        """Renew the certificates that are due, and return whether a file was replaced. Blocks."""
        self._check_requested = False
        with self.lock:
            previous, report = self.report, self._renew(self.request)
            self.report, now = report, self._clock()
        times = [now + CHECK_INTERVAL_S, *(item.renew_at for item in report.managed.values() if item.renew_at)]
        if report.error:
            times.append(now + min(RETRY_S_MAX, max(1.0, self.request.lifetime_s / 20)))
            if report.error != previous.error or not 0 <= now - self._logged_at < CHECK_INTERVAL_S:
                self._logged_at = now
                logger.error("cannot renew the certificate, retrying: %s", report.error)
        self._checked_at, self._next_check_at = now, min(times)
        renewed = [path for path, item in report.managed.items() if item.renewed]
        for path in renewed:
            logger.info("renewed the certificate %s", path)
        return bool(renewed)

    async def run(self, on_renewed: Callable[[], None]) -> None:
        """Renew forever. The wall clock is polled, because it can jump and a host can be suspended."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self.is_due() and await asyncio.to_thread(self.check):
                on_renewed()
