"""When a process that is still starting may take its instance's id from another one. Free of I/O.

It may yet fail, for example because the other one has its port. So it replaces a live holder only once it has started:
it listens on its own socket, and is ready. If it cannot show that, it registers a *stand-in*: the same instance under
a temporary id. The service then stays in DNS whichever of the two processes stops.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import unquote

from discovery.base import limits
from discovery.client.own_ports import Listening, OwnPorts
from discovery.client.protocol import Clock, Operation, Request, Response, new_idempotency_key
from discovery.client.registration_state import DRAINING, RegistrationState

POLL_S: Final = 0.1
SLOW_POLL_S: Final = 1.0
SLOW_POLL_AFTER_S: Final = 120.0
STAND_IN_AFTER_S: Final = 10.0  # for a server that shows no listener, as behind a port mapping
STARTED_AFTER_S: Final = 30.0  # for a command without a visible port, the only evidence is that it keeps running
_SUFFIX_CHARS: Final = 8


class Progress(NamedTuple):
    """What is known about the start of this process."""

    has_visible_ports: bool
    listening: Listening
    is_ready: bool
    running_s: float

    @property
    def has_started(self) -> bool:
        """Whether it may replace any holder."""
        has_lasted = not self.has_visible_ports and self.running_s >= STARTED_AFTER_S
        return self.is_ready and (self.listening == "own" or has_lasted)


def decide(progress: Progress, holder: Mapping[str, Any], is_killed: bool) -> Literal["replace", "stand in", "wait"]:
    """Return what to do about the ``holder`` of the id, an instance as the API shows it."""
    if progress.has_started or is_killed or _is_leaving(holder):
        return "replace"
    may_serve = progress.listening != "no" or not progress.has_visible_ports or progress.running_s >= STAND_IN_AFTER_S
    return "stand in" if may_serve else "wait"


def _is_leaving(holder: Mapping[str, Any]) -> bool:
    return holder["status"] == DRAINING and not holder.get("holds")  # a hold is an operator's drain


class Start:
    """The start of a server, which begins when this is created.

    Args:
        was_killed: tells whether the process with a lease is known to have died.
    """

    def __init__(self, ports: OwnPorts, clock: Clock, was_killed: Callable[[str], bool] = lambda _: False) -> None:
        self.was_killed: Final = was_killed
        self._ports: Final = ports
        self._clock: Final = clock
        self._began_at: Final = clock()

    @property
    def running_s(self) -> float:
        """The seconds since the beginning."""
        return self._clock() - self._began_at

    def progress(self, *, is_ready: bool) -> Progress:
        """Look at the server."""
        return Progress(self._ports.are_visible, self._ports.listening(), is_ready, self.running_s)


class TakeoverState(RegistrationState):
    """A registration that leaves a live holder of its id alone until its own server has started.

    Attributes:
        start: set it before the first step. Without it, the registration replaces any holder at once.
    """

    start: Start | None = None
    _stand_in: RegistrationState | None = None
    _stand_in_due_s = 0.0

    def _register(self, status: str | None) -> Operation[float]:
        is_first = self._registered is None and self.lost_lease is None
        if self.start is None or self._draining:
            return (yield from super()._register(status))
        progress = self.start.progress(is_ready=status != "not_ready") if is_first else None
        if progress is None or progress.has_started:
            return (yield from self._register_if(None, status))
        if self._attempt_key:  # the outcome is unknown, so the holder may be this very registration
            return (yield from super()._register(status))

        # A conditional request alone would not do, because a cut-off agent compares it only with the cluster's state.
        response: Response = yield Request("GET", self.path, timeout_s=self.timeout_s)
        if not response.ok:
            return (yield from self._register_if(0, status))
        holder = response.json()
        is_killed = bool(holder["lease"]) and self.start.was_killed(holder["lease"]["id"])
        action = decide(progress, holder, is_killed)
        if action == "replace":
            if status is None and _is_leaving(holder):  # without a status, this process would inherit that one
                self._body.setdefault("status", "ready")
            return (yield from self._register_if(holder["revision"], status))

        self.error = "another process has this id, and keeps it until this one has started or that one stops"
        self._log_once(self.error)
        if action == "stand in" or self._stand_in is not None:
            # The stand-in must not bring back an instance that an operator has drained.
            self._want_stand_in("not_ready" if holder.get("holds") else status or self._body.get("status", "ready"))
        return POLL_S if progress.running_s < SLOW_POLL_AFTER_S else SLOW_POLL_S

    def _register_if(self, revision: int | None, status: str | None) -> Operation[float]:
        """Register if the instance has a revision, where 0 means that it does not exist; or else in any case."""
        condition = {} if revision is None else {"if_revision": revision}
        if condition != self._condition:
            self._attempt_key = ""  # it is another request
        self._condition = condition
        self._conflict = None
        return (yield from super()._register(status))

    def _want_stand_in(self, status: object) -> None:
        if self._stand_in is None:
            parent, _, id = self.path.rpartition("/")
            stem = unquote(id)[: limits.LABEL_CHARS_MAX - _SUFFIX_CHARS - 1]
            path = f"{parent}/{stem}-{new_idempotency_key()[-_SUFFIX_CHARS:]}"
            self._stand_in = RegistrationState(path, self._body, None, lambda text: self._log(f"meanwhile, {text}"))
        if status != self._stand_in._wanted_status:
            self._stand_in.set_status(str(status))
            self._stand_in_due_s = -math.inf

    def advance(self) -> Operation[float]:
        """Take one step, and keep the stand-in until the instance itself is registered."""
        delay_s = yield from super().advance()
        if self._stand_in is None or self.start is None:
            return delay_s
        if self.lease is not None:
            yield from self._remove_stand_in()
            return delay_s
        now_s = self.start.running_s
        if now_s >= self._stand_in_due_s:
            self._stand_in_due_s = now_s + (yield from self._stand_in.advance())
        return min(delay_s, self._stand_in_due_s - now_s)

    def _remove_stand_in(self) -> Operation[None]:
        if self._stand_in is not None:
            yield from self._stand_in.remove()
            self._stand_in = None

    def _drain(self, clock: Clock, drain_s: float) -> Operation[None]:
        yield from self._remove_stand_in()
        yield from super()._drain(clock, drain_s)

    def keep(self, clock: Clock, drain_s: float | None) -> Operation[None]:
        """Keep the instance or its stand-in registered until :meth:`leave` is called."""
        yield from super().keep(clock, drain_s)
        yield from self._remove_stand_in()
