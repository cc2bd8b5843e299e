"""Exchange a platform's JWT for a token, renew that token, and revoke it. The transports perform the requests.

A login precedes the request that needs it, so there is no thread or task to restart after a fork. All times are
intervals on the monotonic clock. If that clock stands still while the host is suspended, a 401 causes the login.
"""

import contextlib
import json
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system import user_files
from discovery.base.text import printable
from discovery.client import errors, forks
from discovery.client.protocol import Clock, Operation, Request, Response, Sleep, Unreachable, failing_over_until, path

TIMEOUT_S: Final = 3.0  # for each server: at most this while the token works, and at least this otherwise
TIMEOUT_S_MAX: Final = 15.0
REFUSED_RETRY_S_MIN: Final = 1.0
REFUSED_RETRY_S_MAX: Final = 10.0
POLL_S: Final = 0.02  # while another thread or task logs in
LOGOUT_TIMEOUT_S: Final = 1.0  # for each server, and no further one is tried after this time
HELD_TOKENS_MAX: Final = 4  # older ones are left to expire


def read_jwt(file: Path) -> str:
    """Return the JWT in a file. Raises InvalidFile, without the content."""
    jwt = user_files.read_token(file)
    if not jwt:
        raise user_files.InvalidFile(file, "is empty")
    return jwt


class Login:
    """The token of a workload. All its transports, threads and tasks share one, and one of them logs in at a time.

    Args:
        file: has the JWT. It is read for each login, because the platform replaces it.
        log: receives a message when logins begin to fail, and when they succeed again.
    """

    def __init__(self, file: Path, log: Callable[[str], object], clock: Clock = time.monotonic) -> None:
        self.file: Final = file.absolute()  # a server may change its directory
        self.log = log
        self.token = ""
        self._clock: Final = clock
        self._busy = forks.PerProcess(threading.Lock)
        self._busy_since = math.inf
        self._held: deque[tuple[str, forks.Share]] = deque(maxlen=HELD_TOKENS_MAX)  # includes replaced tokens
        self._unused: list[str] = []  # kept until a logout ends, so that an interrupted one can be repeated
        self._renew_at = -math.inf  # the time of the next login while the token works
        self._retry_at = -math.inf  # the earliest time of the next login while it does not
        self._failure: Response | str = ""  # of the last login: a refusal, or the reason why there was no decision
        self._failures = 0
        self._replacements = 0  # consecutive logins that a 401 has caused

    def authorize(self, timeout_s: float) -> Generator[Request | Sleep | str, Any, Response]:
        """Send one request of the transport with a valid token, and return the response.

        The transport drives this generator. When it yields a string, the transport sends its own request with that
        token. When it yields a :class:`Request`, that is a login, which the transport sends without a token.

        If a login is refused, the response is a 401 that says why. If no server can decide on the login, this raises
        Unreachable, because an outage does not mean that access was revoked.
        """
        yield from self._refresh(timeout_s)
        if token := self.token:
            response: Response = yield token
            if response.status != HTTPStatus.UNAUTHORIZED:
                return response
            yield from self._refresh(timeout_s, rejected=token)
            if not self._failure:  # a renewal may have extended the same token
                repeated: Response = yield self.token
                return repeated
        failure = self._failure
        if isinstance(failure, str):
            raise Unreachable(failure)
        return failure

    def log_out(self) -> Operation[None]:
        """Revoke the tokens that no forked process still has. Run it on a transport without a token.

        A failure is only logged, because the tokens expire.
        """
        held = list(self._held)
        self._held.clear()
        for token, share in reversed(held):
            was_last_holder = share.release()
            if was_last_holder:
                self._unused.append(token)

        deadline = self._clock() + LOGOUT_TIMEOUT_S
        for token in self._unused:
            is_gone = yield from failing_over_until(lambda: self._clock() >= deadline, _revoke(token))
            if not is_gone:
                self.log("cannot log out, because no server confirmed it; the token stays valid until it expires")
                break
        self._unused = []

    def _refresh(self, timeout_s: float, rejected: str = "") -> Generator[Request | Sleep, Any]:
        """Log in if that is due. A caller with a usable token neither waits for another's login nor beyond its timeout.

        Args:
            rejected: a token that a server has just refused.
        """
        while True:
            is_usable = self.token != rejected  # before the first login, both are empty
            due_at = self._renew_at if is_usable else self._retry_at
            if self._clock() < due_at:
                return

            limit_s = min(timeout_s, TIMEOUT_S) if is_usable else min(max(timeout_s, TIMEOUT_S), TIMEOUT_S_MAX)
            if self._clock() - self._busy_since > TIMEOUT_S_MAX:  # a greenlet in gunicorn's master may never resume
                self._busy_since = math.inf
                self._busy = forks.PerProcess(threading.Lock)
            busy = self._busy.get()
            if busy.acquire(blocking=False):
                self._busy_since = self._clock()
                try:
                    yield from self._log_in(limit_s, rejected)
                    return
                finally:
                    self._busy_since = math.inf
                    busy.release()
            if is_usable:
                return
            yield Sleep(POLL_S)

    def _log_in(self, timeout_s: float, rejected: str) -> Generator[Request, Response]:
        started = self._clock()
        jwt = ""
        try:
            jwt = read_jwt(self.file)
            body = {"jwt": jwt}
            if self.token:
                body["token"] = self.token
            response = yield Request("POST", path("login"), json.dumps(body).encode(), timeout_s=timeout_s)
            if not response.ok:
                reason = _reason(response).replace(jwt, "[redacted]")
                self._fail(reason, refused_by="" if errors.is_temporary(response) else response.server)
                return
            with errors.parsing(response):
                grant = response.json()
                token = str(grant["token"])
                if token != self.token:
                    self._held.append((token, forks.Share()))
                renew_at = started + float(grant["renew_after"])
                self.token = token
                self._renew_at = renew_at
        except (Unreachable, user_files.InvalidFile, errors.UnexpectedResponse) as error:
            self._fail(str(error).replace(jwt, "[redacted]") if jwt else str(error))
            return

        if self._failure:
            self.log(f"logged in with the JWT in {self.file}")
        self._failure = ""
        self._failures = 0
        self._replacements = self._replacements + 1 if rejected else 0
        self._retry_at = self._clock() + _refusal_delay_s(self._replacements)  # a server may reject every new token

    def _fail(self, reason: str, refused_by: str = "") -> None:
        """Record a failure. Every refusal becomes a 401, because a caller would take a 404 for its own resource's."""
        text = f"cannot log in with the JWT in {self.file}: {reason}"
        refusal = Response(HTTPStatus.UNAUTHORIZED, {}, json.dumps({"detail": text}).encode(), refused_by)
        failure = refusal if refused_by else text
        is_new_kind = not self._failure or type(failure) is not type(self._failure)
        if self.token and is_new_kind:
            self.log(f"{text}; retrying")
        self._failure = failure
        self._failures += 1
        delay_s = _refusal_delay_s(self._failures) if refused_by else retry_delay_s(self._failures)
        self._renew_at = self._retry_at = self._clock() + delay_s


def _revoke(token: str) -> Operation[bool]:
    """Return whether the token is gone. A server refuses one that has expired or was revoked."""
    headers = {"Authorization": f"Bearer {token}"}
    try:
        response = yield Request("POST", "/v1/acl/logout", headers=headers, timeout_s=LOGOUT_TIMEOUT_S)
    except Unreachable:
        return False
    return not errors.is_temporary(response)


def _refusal_delay_s(count: int) -> float:
    return retry_delay_s(count, REFUSED_RETRY_S_MAX, min_s=REFUSED_RETRY_S_MIN)


def _reason(response: Response) -> str:
    """Return the server's reason, without the invalid values that it may quote."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        return printable(str(response.json()["detail"])).removeprefix("cannot log in: ")
    return f"{response.server} responded with status {response.status}"
