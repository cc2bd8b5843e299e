"""The Envoy process of a sidecar: find it, keep it running, and query its admin socket."""

import contextlib
import ctypes
import http.client
import os
import re
import resource
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable
from typing import Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system import process
from discovery.client.protocol import with_query
from discovery.integrations.envoy.documents import VERSION_MIN, Version
from discovery.integrations.envoy.mesh import SidecarError, envoy_config
from discovery.integrations.envoy.mesh.folder import Folder

ADMIN_TIMEOUT_S: Final = 1.0
STABLE_S: Final = 10.0  # an Envoy that ran for this long is restarted at once
RESTART_S_MAX: Final = 10.0
_VERSION_TIMEOUT_S: Final = 60.0
_INSTALL: Final = "install it from https://www.envoyproxy.io/docs/envoy/latest/start/install and put it on the PATH"
_ARGUMENTS: Final = (
    *("--config-path", envoy_config.BOOTSTRAP_FILE),
    "--disable-hot-restart",
    *("--concurrency", "2"),
    *("--drain-time-s", "1"),  # the time until the connections of a removed caller are closed
    *("--log-level", "warn"),
    *("--log-format", "discovery run: envoy: %v"),
    *("--component-log-level", "misc:error"),  # each listener would warn that allow_custom_methods is not final
)
# Envoy blocks these: systemd signals all processes of a unit, but the command needs Envoy until it has exited.
_BLOCKED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)


def find() -> tuple[str, Version]:
    """Return the path and the version of a suitable Envoy. Raises :class:`SidecarError`."""
    needed = "--mesh with a --port or an --upstream needs Envoy {}.{} or newer".format(*VERSION_MIN)
    if (path := shutil.which("envoy")) is None:
        raise SidecarError(f"{needed}, but there is no `envoy` on the PATH: {_INSTALL}")
    try:
        result = subprocess.run([path, "--version"], capture_output=True, timeout=_VERSION_TIMEOUT_S, check=True)  # noqa: S603
    except (OSError, subprocess.SubprocessError) as error:
        output = (getattr(error, "stderr", None) or b"").decode(errors="replace").strip()
        reason = repr(output.splitlines()[-1]) if output else error
        raise SidecarError(f"{needed}, but {path} does not run ({reason}): {_INSTALL}") from error
    match = re.search(rb"/(\d+)\.(\d+)\.", result.stdout)
    if match is None or (version := (int(match[1]), int(match[2]))) < VERSION_MIN:
        found = "reports no version" if match is None else "is {}.{}".format(*version)
        raise SidecarError(f"{needed}, but {path} {found}: {_INSTALL}")
    return os.path.abspath(path), version


def require_inotify(count: int) -> None:
    """Raise :class:`SidecarError` unless this many inotify instances are free. Envoy aborts if it lacks one."""
    descriptors = [ctypes.CDLL(None).inotify_init1(os.O_CLOEXEC) for _ in range(count)]
    free = [descriptor for descriptor in descriptors if descriptor >= 0]
    for descriptor in free:
        os.close(descriptor)
    if len(free) < count:
        raise SidecarError(
            f"Envoy needs {count} inotify instances to watch its files, but this user has only {len(free)} left: "
            "raise the host's limit, as with `sysctl fs.inotify.max_user_instances=1024`"
        )


class Proxy:
    """The Envoy process, which dies with this process.

    Only the main thread may start and stop it. That thread reaps all children, so it alone knows whether Envoy's pid is
    still valid.
    """

    def __init__(self, program: str, folder: Folder, log: Callable[[str], None]) -> None:
        self._program, self._folder, self._log = program, folder, log
        self._popen: subprocess.Popen[bytes] | None = None
        self._started_at = self._due_at = 0.0
        self._failures = 0

    def keep_running(self, now: float) -> None:
        """Start Envoy if it is not running. After a failure, do nothing until the backoff has passed."""
        if self._popen is not None and (code := self._popen.poll()) is not None:
            self._on_failure(f"Envoy exited with status {code if code >= 0 else 128 - code}", now)
        if self._popen is None and now >= self._due_at:
            self._started_at = now
            try:
                self._popen = self._start()
            except (OSError, subprocess.SubprocessError) as error:
                self._on_failure(f"cannot start Envoy: {error}", now)

    @property
    def is_running(self) -> bool:
        """Whether Envoy was started and has not been seen to exit."""
        return self._popen is not None and self._popen.returncode is None

    def on_reaped(self, pid: int, code: int) -> None:
        """Record the exit of a child. If it is Envoy, its pid is never signaled again, because it may be reused."""
        if self._popen is not None and self._popen.pid == pid:
            self._popen.returncode = code

    def _on_failure(self, text: str, now: float) -> None:
        self._failures = 1 if now - self._started_at >= STABLE_S else self._failures + 1
        self._popen, self._due_at = None, now + retry_delay_s(self._failures, RESTART_S_MAX)
        self._log(f"{text}; starting it again")

    def _start(self) -> subprocess.Popen[bytes]:
        parent, (_, files_max) = os.getpid(), resource.getrlimit(resource.RLIMIT_NOFILE)

        def prepare() -> None:
            process.die_with_parent(parent)
            resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # Envoy before 1.35 keeps a low limit
            signal.pthread_sigmask(signal.SIG_SETMASK, _BLOCKED_SIGNALS)

        environment = {name: value for name, value in os.environ.items() if not name.startswith("DISCOVERY_")}
        return subprocess.Popen(  # noqa: S603
            [self._program, *_ARGUMENTS],
            cwd=self._folder.path,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            preexec_fn=prepare,
            start_new_session=True,
            umask=0o077,
        )

    def kill(self) -> None:
        """End Envoy and wait for that, so that its ports are free."""
        if self._popen is not None:
            self._popen.kill()
            self._popen.wait()
            self._popen = None

    # The admin interface. Any thread may use it.

    def is_ready(self, timeout_s: float = ADMIN_TIMEOUT_S) -> bool:
        """Return whether Envoy has loaded its files and serves connections."""
        return self._request("GET", "/ready", timeout_s) is not None

    def refuse_callers(self) -> None:
        """Close the mesh ports, so that new connections go to other instances. Open connections stay."""
        self._request("POST", "/drain_listeners?inboundonly")
        self._request("POST", "/healthcheck/fail")  # each HTTP response then asks its caller to close the connection

    def is_zero(self, gauges: str) -> bool:
        """Return whether all gauges that match the regular expression ``gauges`` are 0, or Envoy has exited."""
        text = self._request("GET", with_query("/stats", {"filter": gauges}))
        return not self.is_running if text is None else all(line.endswith(b": 0") for line in text.splitlines())

    def _request(self, method: str, path: str, timeout_s: float = ADMIN_TIMEOUT_S) -> bytes | None:
        """Return the body of a successful response, or ``None``."""
        connection = http.client.HTTPConnection("localhost")
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
            connection.sock = sock = socket.socket(socket.AF_UNIX)
            sock.settimeout(timeout_s)
            sock.connect(self._folder.short_path(envoy_config.ADMIN_SOCKET))
            connection.request(method, path)
            with connection.getresponse() as response:
                return response.read() if response.status == http.client.OK else None
        return None
