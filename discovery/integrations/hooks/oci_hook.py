"""``discovery oci-hook``: the hook that an OCI runtime calls after a container starts and after it stops.

A hook that fails (runc, poststart) or times out (crun) kills the container, so this one does as little as possible. It
reads the container state from stdin and writes it to a file, the record. The attendant (``discovery attend``), a
per-host daemon, reads the record and registers the container. The hook always exits with 0 within a second. It imports
only a small part of the standard library and does not load the rest of the CLI.

See the OCI runtime specification 1.0, "Hooks" and "State".
"""

import json
import os
import sys
from typing import Any, Final
lazy import threading

from discovery.base.limits import CONTAINER_HOOK_S_MAX, CONTAINER_STATE_BYTES_MAX
from discovery.integrations.hooks import log
lazy from discovery.containers.linux import liveness
lazy from discovery.integrations.hooks.notify import report_started, report_stopped
lazy from discovery.integrations.hooks.records import Record, RecordDirectory, instance_id, record_key

PROGRAM: Final = "discovery oci-hook"
PREFIX: Final = "discovery."
SERVICE: Final = "discovery.service"
SERVERS_ENV: Final = "DISCOVERY_SERVER"
USAGE: Final = """\
Usage: discovery oci-hook [--server URL]... [--token-file FILE] [--dir DIR]

  Hook for OCI runtimes (runc, crun, podman). Reads a container's state from stdin.
  If the container has the annotation discovery.service, the hook reports it to the
  attendant (`discovery attend`), a daemon that registers it and renews its lease.

  --server URL       Server to register with; repeat to add fallbacks
                     [DISCOVERY_SERVER, the profile or http://127.0.0.1:8500]
  --token-file FILE  File that contains a bearer token  [the profile's]
  --dir DIR          Directory of container records  [/run/discovery-attend]

  poststart:     Register the addresses in the container's network namespace.
                 The lease is renewed for as long as the container's process runs.
  poststop:      Deregister the container if its exit has not been detected yet.
  Other stages:  Do nothing.

  The hook always exits with 0 within a second, so containers start even when the
  registry is unreachable. It starts the attendant if necessary. Both log their
  errors to the system log. The attendant's last message about each container
  is in DIR/oci-ID.said. Annotations and setup: docs/guides/hooks.md
"""


class Options:
    """The command-line options. Invalid arguments are logged and ignored."""

    def __init__(self, arguments: list[str]) -> None:
        self.servers: list[str] = []
        self.token_file = ""
        self.directory = ""
        self.help = False
        rest = [part for word in arguments for part in (word.split("=", 1) if word.startswith("--") else [word])]
        while rest:
            word = rest.pop(0)
            if word in ("-h", "--help"):
                self.help = True
            elif word == "--server" and rest:
                self.servers += _split(rest.pop(0))
            elif word == "--token-file" and rest:
                self.token_file = rest.pop(0)
            elif word == "--dir" and rest:
                self.directory = rest.pop(0)
            else:
                log.failure(PROGRAM, f"ignoring invalid argument {word!r}")
        self.servers = self.servers or _split(os.environ.get(SERVERS_ENV, ""))


def _split(text: str) -> list[str]:
    return [url.strip() for url in text.split(",") if url.strip()]


def _read_state() -> dict[str, Any]:
    """Read the container state from stdin. Raises :class:`ValueError` if it is malformed."""
    data = b"" if sys.stdin is None else sys.stdin.buffer.read(CONTAINER_STATE_BYTES_MAX + 1)
    if len(data) > CONTAINER_STATE_BYTES_MAX:
        raise ValueError(f"the container state is larger than {CONTAINER_STATE_BYTES_MAX} bytes")
    try:
        state = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the container state on stdin is not valid JSON: {error}") from error
    if not isinstance(state, dict) or not all(isinstance(state.get(key), str) for key in ("id", "status")):
        raise ValueError("the container state must be a JSON object with an id and a status")
    if not isinstance(state.get("annotations") or {}, dict) or not isinstance(state.get("pid") or 0, int):
        raise ValueError("in the container state, annotations must be an object and pid must be an integer")
    return state


def handle(state: Any, options: Options) -> str:
    """Report the container state to the attendant, and return a message that describes the outcome.

    Raises:
        OSError: the record cannot be written, or the attendant cannot be started.
    """
    id, status, annotations = str(state["id"]), state["status"], state.get("annotations") or {}
    key = record_key("oci", id)
    if status == "stopped":
        tracked = report_stopped(RecordDirectory(options.directory), key)
        return f"{id} reported as stopped" if tracked else f"{id} is not tracked"
    if SERVICE not in annotations:
        return f"{id} has no annotation {SERVICE}"
    pid = int(state.get("pid") or 0)
    if status not in ("created", "running") or not pid:
        return f"{id} is {status}: nothing to do until it is running"
    labels = {str(name): str(value) for name, value in annotations.items() if name.startswith(PREFIX)}
    start_time = liveness.start_time(pid) or 0
    instance = id[:12] if len(id) == 64 else id  # the short form that engines display
    # "began" is the on-disk name of the process start time, which lets the attendant detect a reused pid.
    record = Record(instance_id(instance), labels, options.servers, options.token_file, pid=pid, began=start_time)
    report_started(RecordDirectory(options.directory), key, record)
    return f"{id} reported as started"


def _exit_on_timeout() -> None:
    log.failure(PROGRAM, "timed out; exiting so that the container can continue")
    os._exit(0)


def main(arguments: list[str]) -> int:
    """Run the hook and return the exit code, which is always 0."""
    watchdog = threading.Timer(CONTAINER_HOOK_S_MAX, _exit_on_timeout)  # fires even if the disk or stdin blocks
    watchdog.daemon = True
    container = ""
    try:
        watchdog.start()
        options = Options(arguments)
        if options.help:
            sys.stdout.write(USAGE)
            return 0
        state = _read_state()
        container = f"{state['id']}: "
        log.info(PROGRAM, handle(state, options))
    except Exception as error:  # no error may prevent the container from starting
        log.failure(PROGRAM, f"{container}cannot report to the attendant: {type(error).__name__}: {error}")
    finally:
        watchdog.cancel()
    return 0
