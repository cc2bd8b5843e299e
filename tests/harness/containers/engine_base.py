"""What Docker and Podman have in common in tests: an engine in its room, its containers, and how to hurt them.

See :mod:`harness.containers.engines`, which has the two and starts them.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import eventually
from harness.cluster.processes import freeze
from harness.containers import busybox
from harness.containers.engine_api import EngineApi
from harness.containers.sandbox import TIMEOUT_S, Sandbox

IMAGE: Final = "bb:1"
SHIM_PROGRAMS: Final = ("conmon", "containerd-shim-runc-v2")


class Container:
    """One container, by name; also one that was made elsewhere."""

    def __init__(self, engine: Engine, name: str) -> None:
        self.engine = engine
        self.name = name

    def _call(self, method: str, action: str = "", body: object = None, **query: Any) -> Any:
        return self.engine.api.call(method, f"/containers/{self.name}{action}", body, **query)

    def inspect(self) -> dict[str, Any]:
        """All that the engine knows of it. Raises :class:`EngineError` (404) when it is gone."""
        found = self._call("GET", "/json")
        assert isinstance(found, dict)
        return found

    @property
    def id(self) -> str:
        """Its long id."""
        return str(self.inspect()["Id"])

    @property
    def pid(self) -> int:
        """Of its main process; 0 when it does not run."""
        return int(self.inspect()["State"]["Pid"])

    @property
    def running(self) -> bool:
        """Whether the engine says that it runs."""
        return bool(self.inspect()["State"]["Running"])

    def address(self, network: str | None = None) -> str:
        """IPv4 address on a network; None: on the one network it has. Empty when it has none."""
        networks = self.inspect()["NetworkSettings"]["Networks"]
        return str(networks[network or next(iter(networks))]["IPAddress"]) if networks else ""

    def start(self) -> Container:
        """Start it, again."""
        self._call("POST", "/start")
        return self

    def kill(self, number: signal.Signals = signal.SIGKILL) -> int:
        """Signal its main process from outside, past the engine; returns its pid."""
        pid = self.pid
        if not pid:  # which would mean our own process group
            raise ProcessLookupError(f"{self.name} does not run")
        os.kill(pid, number)
        return pid

    def stop(self, timeout_s: int = 1) -> None:
        """Stop it through the engine: SIGTERM, after ``timeout_s`` SIGKILL."""
        self._call("POST", "/stop", t=timeout_s)

    def restart(self, timeout_s: int = 0) -> None:
        """Stop and start it through the engine."""
        self._call("POST", "/restart", t=timeout_s)

    def pause(self) -> None:
        """Freeze it."""
        self._call("POST", "/pause")

    def unpause(self) -> None:
        """Thaw it."""
        self._call("POST", "/unpause")

    def rename(self, name: str) -> None:
        """Give it another name."""
        self._call("POST", "/rename", name=name)
        self.name = name

    def remove(self) -> None:
        """``rm -f``."""
        self._call("DELETE", force=True, v=True)

    def execute(self, *line: str) -> str:
        """Run a command in it by ``nsenter``, as root; what it printed. Raises :class:`OSError` when it fails."""
        return self.engine.enter(self.pid, *line)

    def logs(self) -> str:
        """What it printed so far, stdout and stderr, framed as the engine does."""
        return self.engine.api.text("GET", f"/containers/{self.name}/logs", stdout=True, stderr=True)


class Engine:
    """An engine in its room. Processes: ``service`` (the API), for Docker also ``containerd``."""

    kind = ""

    def __init__(self, sandbox: Sandbox, options: Sequence[str] = ()) -> None:
        self.sandbox = sandbox
        self.options = tuple(options)
        self.socket = sandbox.folder / "engine.sock"
        self.api = EngineApi(self.socket)
        self.service: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """Of the API, as command lines take it."""
        return f"unix://{self.socket}"

    def log(self) -> str:
        """What the engine said."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.sandbox.folder.glob("*.log")))

    # Containers

    def import_image(self, name: str = IMAGE, tar: bytes | None = None) -> None:
        """Make an image of a tar of a root file system; of busybox when none is given."""
        repository, _, tag = name.partition(":")
        body = busybox.archive() if tar is None else tar
        self.api.call("POST", "/images/create", body, fromSrc="-", repo=repository, tag=tag)

    def create(
        self,
        name: str,
        *line: str,
        labels: Mapping[str, str] | None = None,
        network: str | None = None,
        host: Mapping[str, Any] | None = None,
        image: str = IMAGE,
        **config: Any,
    ) -> Container:
        """Make a container, not yet started.

        Args:
            name: of at least two characters.
            line: its command; by default it sleeps until SIGTERM (:func:`.busybox.httpd_command` is a web server).
            labels: of the container.
            network: name of a network, ``host``, ``none`` or ``container:NAME``; None: the default bridge.
            host: further ``HostConfig`` of the API: ``Dns``, ``Memory``, ``PortBindings``, ``RestartPolicy`` …
            image: what it is made of.
            config: further fields of the API's body: ``Hostname``, ``Healthcheck``, ``Env``, ``StopSignal`` …
        """
        settings = {"CgroupParent": f"/{self.sandbox.name}", **(host or {})}
        if network is not None:
            settings["NetworkMode"] = network
        body = {
            "Image": image,
            "Cmd": list(line or busybox.SLEEP_COMMAND),
            "Labels": dict(labels or {}),
            "HostConfig": settings,
        }
        self.api.call("POST", "/containers/create", {**body, **config}, name=name)
        return Container(self, name)

    def run(self, name: str, *line: str, **settings: Any) -> Container:
        """:meth:`create` and start."""
        return self.create(name, *line, **settings).start()

    def containers(self) -> list[Container]:
        """All containers there are, stopped ones too; not the hidden ones of pods."""
        listed, *_ = eventually(self._list_containers, TIMEOUT_S, "a list of containers")
        names = [str(one["Names"][0]).lstrip("/") for one in listed]
        return [Container(self, name) for name in names if not name.endswith("-infra")]

    def _list_containers(self) -> tuple[list[dict[str, Any]]]:
        """The engine's list; Podman answers 500 at the moment in which one of them dies ("no such process")."""
        return (self.api.call("GET", "/containers/json", all=True),)

    def remove_all(self) -> None:
        """``rm -f`` of all containers, so that one engine serves many tests."""
        for one in self.containers():
            one.remove()

    def make_network(self, name: str, subnet: str | None = None, **more: Any) -> str:
        """Make a bridge network; returns its name."""
        body: dict[str, Any] = {"Name": name, "Driver": "bridge", **more}
        if subnet is not None:
            body["IPAM"] = {"Config": [{"Subnet": subnet}]}
        self.api.call("POST", "/networks/create", body)
        return name

    def connect(self, network: str, container: Container) -> None:
        """Give a running container a further network."""
        self.api.call("POST", f"/networks/{network}/connect", {"Container": container.name})

    def disconnect(self, network: str, container: Container) -> None:
        """Take a network from a running container."""
        self.api.call("POST", f"/networks/{network}/disconnect", {"Container": container.name, "Force": True})

    def enter(self, pid: int, *line: str) -> str:
        """Run a command in the network and mounts of a process."""
        return self.sandbox.run("nsenter", f"--target={pid}", "--mount", "--net", "--", *line)

    # Faults

    def start(self) -> Engine:
        """Start what does not run and wait until the API answers. Raises :class:`RuntimeError` with the log."""
        self._start()
        try:
            eventually(self._is_ready, TIMEOUT_S, f"an answer of {self.kind}")
        except TimeoutError as error:
            raise RuntimeError(f"{error}\n{self.log()}") from error
        return self

    def _start(self) -> None:
        raise AssertionError("each kind has its own")

    def _is_ready(self) -> bool:
        if self.service is not None and self.service.poll() is not None:
            raise RuntimeError(f"{self.kind} ended with exit code {self.service.returncode}\n{self.log()}")
        return self.api.ping()

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Kill the API's process (SIGTERM: as an operator stops it) and wait for its end; :meth:`start` starts it."""
        assert self.service is not None, "it does not run"
        self.service.send_signal(number)
        self.service.wait(TIMEOUT_S)
        self.service = None

    def restore(self) -> None:
        """Start what was killed, and only that."""
        if self.service is None:
            self.start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Let the API's process hang for the length of a block: it takes connections and answers nothing."""
        assert self.service is not None, "it does not run"
        freeze(self.service.pid)
        try:
            yield
        finally:
            self.service.send_signal(signal.SIGCONT)

    def pids_of(self, program: str) -> list[int]:
        """Living processes of the room by the name of their program: ``containerd-shim``, ``conmon``."""
        return [pid for pid in self.sandbox.processes() if _program(pid).startswith(program)]

    def shim_pid(self, container: Container) -> int:
        """The pid of the shim or conmon of a container: that of its main process's parent.

        Raises:
            ProcessLookupError: it was killed, or the container does not run.
        """
        try:
            status = Path(f"/proc/{container.pid}/stat").read_text()
        except OSError as error:
            raise ProcessLookupError(f"{container.name} does not run") from error
        parent = int(status.rpartition(")")[2].split()[1])
        if _program(parent) not in SHIM_PROGRAMS:
            raise ProcessLookupError(f"{container.name} has lost its keeper")
        return parent


def _program(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/exe").readlink().name
    return ""
