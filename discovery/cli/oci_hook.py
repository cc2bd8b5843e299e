"""``discovery oci-hook``: what a container runtime calls when a container has started, and when it is gone.

A hook that fails or hangs kills the container (runc: poststart; crun: a timeout): so this one does next to nothing. It
reads the state from stdin, leaves a record for the attendant of the host and ends: with 0, within a second, whatever
happens. Only the standard library, and little of it; the command line proper is not loaded for it.

OCI runtime specification 1.0, "Hooks" and "State".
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

  For container runtimes (runc, crun, podman): reads the state of a container from
  stdin, and has it registered if it has an annotation discovery.service.

  --server URL       Server to register with (repeat: tried in turn)
                     [DISCOVERY_SERVER or http://127.0.0.1:8500]
  --token-file FILE  File with a bearer token
  --dir DIR          Of the records  [/run/discovery-attend]

  As poststart hook:  the container's addresses are found in its network
                      namespace, a lease is kept while its process lives.
  As poststop hook:   it is deregistered, if its death was not seen already.
  Other stages:       nothing happens.

  It never fails and ends within a second: a container must start also when the
  registry is away. `discovery attend` does the rest, and is started if need be.
  What became of a container: DIR/oci-ID.said and the system's log.
  Annotations and hook files: docs/guides/hooks.md
"""


class Options:
    """The options of the line; what is none of them is named on stderr and ignored."""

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
                log(f"{word!r} is no option of it")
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
    """To stderr, which runtimes show or log when they like; never an error."""
    try:
        sys.stderr.write(f"discovery oci-hook: {text}\n")
    except (OSError, AttributeError):
        return


def handle(state: Any, options: Options) -> str:
    """Tell the attendant what the state says. Returns what was done, for people.

    Raises:
        OSError: the record cannot be written.
        ValueError, TypeError, KeyError: it is no state.
    """
    from discovery.containers.hooks.notify import report_started, report_stopped
    from discovery.containers.hooks.records import Record, RecordDirectory, record_key
    from discovery.containers.linux import liveness

    id, status, annotations = str(state["id"]), state["status"], state.get("annotations") or {}
    key = record_key("oci", id)
    if status == "stopped":
        return f"{id} is gone" if report_stopped(RecordDirectory(options.directory), key) else f"{id} is not known"
    if SERVICE not in annotations:
        return f"{id} has no annotation {SERVICE}"
    pid = int(state.get("pid") or 0)
    if status not in ("created", "running") or not pid:
        return f"{id} is {status}: nothing to do before it runs"
    labels = {str(name): str(value) for name, value in annotations.items() if name.startswith(PREFIX)}
    began = liveness.start_time(pid) or 0
    instance = id[:12] if len(id) == 64 else id  # as engines show their long ids
    report_started(RecordDirectory(options.directory), key, Record(_instance_id(instance), labels, options.servers, options.token_file,
                                                pid=pid, began=began))  # fmt: skip
    return f"{id} is told"


def _instance_id(id: str) -> str:
    """Runtimes allow more in ids than the registry does."""
    return "".join(letter if letter.isascii() and (letter.isalnum() or letter in "._:-") else "-" for letter in id)[
        :128
    ]


def _exit_on_timeout() -> None:
    log("took too long; the container goes on")
    os._exit(0)


def main(arguments: list[str]) -> int:
    """The command. Returns the exit code, always 0."""
    import threading

    watchdog = threading.Timer(CONTAINER_HOOK_S_MAX, _exit_on_timeout)  # also when a disk or stdin hangs
    watchdog.daemon = True
    try:
        watchdog.start()
        options = Options(arguments)
        if options.help:
            sys.stdout.write(USAGE)
            return 0
        import json

        log(handle(json.loads(sys.stdin.buffer.read(CONTAINER_STATE_BYTES_MAX)), options))
    except Exception as problem:  # whatever it is: the container starts
        log(f"{type(problem).__name__}: {problem}")
    finally:
        watchdog.cancel()
    return 0
