"""Run an action beside each request that takes long. The requests share a timer, because nearly all are quick."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Final

from discovery.base.errors import OutcomeUnknown, RegistryError

SLOW_S: Final = 0.1
"""How long the host's view waits for the registry to remove a container. An outage takes seconds to notice."""
_RESOLUTION_S: Final = 0.001  # a timer can fire this much early


class SlowRequests:
    """The timer of the requests that are under way.

    Attributes:
        waiting: the requests that are not slow yet, each with the loop's time at which it will be; oldest first.
    """

    def __init__(self) -> None:
        self.waiting: Final[dict[IfSlow, float]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None  # only while the timer runs

    def add(self, request: IfSlow) -> None:
        """Start the action of a request after :data:`SLOW_S`, unless it has left :attr:`waiting` by then."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.call_later(SLOW_S, self._start_due, self._loop)
        self.waiting[request] = self._loop.time() + SLOW_S

    def _start_due(self, loop: asyncio.AbstractEventLoop) -> None:
        for request, due_s in list(self.waiting.items()):
            if due_s > loop.time():
                loop.call_at(due_s + _RESOLUTION_S, self._start_due, loop)
                return
            del self.waiting[request]
            request.start()
        self._loop = None


class IfSlow:
    """A context manager that runs an action beside its block, once that has taken :data:`SLOW_S`.

    If the action returns true, the client need not wait any longer, and the block ends with OutcomeUnknown.
    """

    __slots__ = ("_action", "_block", "_context", "_is_interrupted", "_requests", "_task")

    def __init__(self, requests: SlowRequests, action: Callable[[], Awaitable[bool]]) -> None:
        self._requests = requests
        self._action = action
        self._context = copy_context()  # the timer has that of another request
        self._task: asyncio.Task[None] | None = None
        self._block = asyncio.current_task()
        self._is_interrupted = False

    def __enter__(self) -> None:
        self._requests.add(self)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._task is None:
            del self._requests.waiting[self]
        else:
            self._task.cancel()
            self._task = None  # its traceback will refer to this object, and such a cycle would keep the request
        if self._is_interrupted:
            assert self._block is not None
            is_only_interrupted = self._block.uncancel() == 0
            if error_type is asyncio.CancelledError and is_only_interrupted:
                raise OutcomeUnknown("the cluster is out of reach")

    def start(self) -> None:
        """Start the action."""
        self._task = asyncio.create_task(self._run(), context=self._context)

    async def _run(self) -> None:
        with contextlib.suppress(RegistryError):  # the block decides on the response
            if await self._action():
                assert self._block is not None
                self._is_interrupted = self._block.cancel()
