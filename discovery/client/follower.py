"""Update the members and the CA of a profile that ``discovery login`` wrote. No daemon does that on such a host."""

import contextlib
import functools
import logging
import math
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Protocol

from discovery.base.access import trust
from discovery.base.credentials import client_tls
from discovery.base.retry import server_list
from discovery.client import known_cluster, profile
from discovery.client.http import API, Client, Unreachable
from discovery.client.servers import learned_members

logger: Final = logging.getLogger("discovery.client")

INTERVAL_S: Final = 30.0
CHECK_S: Final = 1.0  # how soon a change of members that a client has learned causes an update
TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.01

# A fork waits for an update, because the child would inherit the locks that OpenSSL and the resolver hold.
_updating: Final = threading.Lock()


def _begin_update() -> None:
    # If gevent patches after this import, blocking on the lock would also stop the greenlet that holds it.
    while not _updating.acquire(blocking=False):
        time.sleep(_POLL_S)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_begin_update, after_in_parent=_updating.release, after_in_child=_updating.release)


class User(Protocol):
    """A client that uses a profile."""

    _closed: bool


class Follower:
    """The updates of one profile. They run in the background, so they neither delay a request nor make it fail.

    Attributes:
        is_lost: no server of the profile responded to the last attempt.
    """

    def __init__(self, path: Path) -> None:
        self._path = path.absolute()
        self._started_at = -math.inf
        self._listed: frozenset[str] = frozenset()  # every server that the profile has had
        self._learned: frozenset[str] = frozenset()
        self._users: weakref.WeakSet[User] = weakref.WeakSet()
        self._update_thread: threading.Thread | None = None
        self._timer_thread: threading.Thread | None = None
        self._closed = False  # as the user of a block
        self.is_lost = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Follow during the block. Afterwards, wait for the last update."""
        self.follow(self)
        try:
            yield
        finally:
            self._users.discard(self)
            if self._update_thread is not None:
                self._update_thread.join()

    def follow(self, user: User) -> None:
        """Update now, unless that happened recently, and then at intervals while any user is open.

        The interpreter waits for an update before it exits, so that a short script also stores the result.
        """
        self._users.add(user)
        self._start_update()
        if self._timer_thread is None or not self._timer_thread.is_alive():
            self._timer_thread = _start_thread(self._repeat, daemon=True)

    def _repeat(self) -> None:
        while self._users:
            time.sleep(CHECK_S)
            with contextlib.suppress(RuntimeError):  # another thread has added a user
                learned = learned_members(self._listed)
                if learned and learned != self._learned:
                    self._learned = learned
                    self._started_at = -math.inf  # an update is due at once
                if not all(user._closed for user in self._users):
                    self._start_update()

    def _start_update(self) -> None:
        if time.monotonic() - self._started_at >= INTERVAL_S:
            self._started_at = time.monotonic()
            self._update_thread = _start_thread(self.update, daemon=False)

    def update(self) -> None:
        """Ask the cluster for its CAs and members, and store them. Blocks, and only logs a failure."""
        _begin_update()
        try:
            self._update(profile.read(self._path))
            self.is_lost = False
        except (Unreachable, OSError, ValueError, KeyError, TypeError) as error:
            self.is_lost = isinstance(error, Unreachable)
            logger.debug("cannot update the profile %s: %s", self._path, error)
        except Exception:
            logger.exception("cannot update the profile %s", self._path)
        finally:
            _updating.release()

    def _update(self, current: profile.Profile) -> None:
        self._listed = self._listed.union(current.servers)
        servers = [url for url in (*current.servers, *self._learned) if url.startswith("https://")]  # verified ones
        if not servers or current.ca_file is None:
            return
        context = functools.partial(client_tls.context, current.ca_file)
        bundle = None
        with Client(servers, "", TIMEOUT_S, current.token_file, context) as client:
            with contextlib.suppress(ValueError):
                bundle = trust.read_bundle(client.get(trust.PATH).json())
            response = client.get(f"{API}cluster")
        members = []
        if response.ok:
            cluster = response.json()
            if cluster["leader"]:  # without a leader, the list may be outdated
                members = server_list.entries_of_json(cluster["members"])
        known_cluster.update(current.ca_file, members, bundle)


shared: Final = functools.cache(Follower)
"""Return the process's follower of a profile, so that many clients cause no more updates than one."""


def _start_thread(run: Callable[[], None], *, daemon: bool) -> threading.Thread:
    """Start a thread that receives no signals. ``discovery run`` waits for them, and relies on that."""
    thread = threading.Thread(target=run, name="discovery-profile", daemon=daemon)
    with contextlib.ExitStack() as stack:
        if hasattr(signal, "pthread_sigmask"):
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        thread.start()
    return thread
