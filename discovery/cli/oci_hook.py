"""``discovery oci-hook``: the hook that an OCI runtime calls after a container starts and after it stops.

A hook that fails (runc, poststart) or times out (crun) kills the container, so this one does as little as possible. It
reads the container state from stdin and writes it to a file, the record. The hook agent (``discovery attend``), a
per-host daemon, reads the record and registers the container. The hook always exits with 0 within a second. It imports
only a small part of the standard library and does not load the rest of the CLI.

See the OCI runtime specification 1.0, "Hooks" and "State".
"""

from __future__ import annotations

import os
import sys
from typing import Any, Final

from discovery.limits import CONTAINER_HOOK_S_MAX, CONTAINER_STATE_BYTES_MAX

PREFIX: Final = "discovery."
SERVICE: Final = "discovery.service"
SERVERS_ENV: Final = "DISCOVERY_SERVER"
USAGE: Final = """\
Usage: discovery oci-hook [--server URL]... [--token-file FILE] [--dir DIR]

  Hook for OCI runtimes (runc, crun, podman). Reads a container's state from stdin.
  If the container has the annotation discovery.service, the hook reports it to the
  hook agent (`discovery attend`), a daemon that registers it and renews its lease.

  --server URL       Server to register with; repeat to add fallbacks
                     [DISCOVERY_SERVER or http://127.0.0.1:8500]
  --token-file FILE  File that contains a bearer token
  --dir DIR          Directory of container records  [/run/discovery-attend]

  poststart:     Register the addresses in the container's network namespace.
                 The lease is renewed for as long as the container's process runs.
  poststop:      Deregister the container if its exit has not been detected yet.
  Other stages:  Do nothing.

  The hook always exits with 0 within a second, so containers start even when the
  registry is unreachable. It starts the hook agent if necessary. The hook agent
  logs to the system log, and stores its last message about each container in
  DIR/oci-ID.said. Annotations and setup: docs/guides/hooks.md
"""


class Options:
    """The command-line options. Invalid arguments are reported on stderr and ignored."""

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
            elif word in ("--server", "--token-file", "--dir") and rest:
                self._set(word, rest.pop(0))
            else:
                log(f"ignoring invalid argument {word!r}")
        self.servers = self.servers or _split(os.environ.get(SERVERS_ENV, ""))

    def _set(self, word: str, value: str) -> None:
        if word == "--server":
            self.servers += _split(value)
        elif word == "--token-file":
            self.token_file = value
        else:
            self.directory = value


def _split(text: str) -> list[str]:
    return [url.strip() for url in text.split(",") if url.strip()]


def log(text: str) -> None:
    """Write a message to stderr, which the runtime may show or log. Never raises."""
    try:
        sys.stderr.write(f"discovery oci-hook: {text}\n")
    except (OSError, AttributeError):
        return


def handle(state: Any, options: Options) -> str:
    """Report the container state to the hook agent, and return a message that describes the outcome.

    Raises:
        OSError: the record cannot be written.
        ValueError, TypeError, KeyError: the state is malformed.
    """
    from discovery.containers.hooks.notify import report_started, report_stopped
    from discovery.containers.hooks.records import Record, RecordDirectory, record_key
    from discovery.containers.linux import liveness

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
    # "began" is the on-disk name of the process start time, which lets the hook agent detect a reused pid.
    record = Record(_instance_id(instance), labels, options.servers, options.token_file, pid=pid, began=start_time)
    report_started(RecordDirectory(options.directory), key, record)
    return f"{id} reported as started"


def _instance_id(id: str) -> str:
    """Convert a container id to a valid instance id. Runtimes allow more characters than the registry does."""
    return "".join(char if char.isascii() and (char.isalnum() or char in "._:-") else "-" for char in id)[:128]


def _exit_on_timeout() -> None:
    log("timed out; exiting so that the container can continue")
    os._exit(0)


def main(arguments: list[str]) -> int:
    """Run the hook and return the exit code, which is always 0."""
    import threading

    watchdog = threading.Timer(CONTAINER_HOOK_S_MAX, _exit_on_timeout)  # fires even if the disk or stdin blocks
    watchdog.daemon = True
    try:
        watchdog.start()
        options = Options(arguments)
        if options.help:
            sys.stdout.write(USAGE)
            return 0
        import json

        log(handle(json.loads(sys.stdin.buffer.read(CONTAINER_STATE_BYTES_MAX)), options))
    except Exception as error:  # no error may prevent the container from starting
        log(f"{type(error).__name__}: {error}")
    finally:
        watchdog.cancel()
    return 0
