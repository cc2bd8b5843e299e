"""The parts of the test harness that Docker and Podman share: a sandboxed engine, its containers, and faults.

:mod:`harness.containers.engines` has the two implementations.
"""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster.processes import freeze
from harness.containers import busybox
from harness.containers.engine_api import EngineApi
from harness.containers.sandbox import TIMEOUT_S, Sandbox
from harness.waiting import eventually

IMAGE: Final = "bb:1"
SHIM_PROGRAMS: Final = ("conmon", "containerd-shim-runc-v2")


class Container:
    """A handle for a container, identified by name."""

    def __init__(self, engine: Engine, name: str) -> None:
        self.engine = engine
        self.name = name

    def _call(self, method: str, action: str = "", body: object = None, **query: Any) -> Any:
        return self.engine.api.call(method, f"/containers/{self.name}{action}", body, **query)

    def inspect(self) -> dict[str, Any]:
        """Return the container's inspection. Raises :class:`EngineError` (404) if it does not exist."""
        inspection = self._call("GET", "/json")
        assert isinstance(inspection, dict)
        return inspection

    @property
    def id(self) -> str:
        """The full container id."""
        return str(self.inspect()["Id"])

    @property
    def pid(self) -> int:
        """The pid of the main process, or 0 if it is not running."""
        return int(self.inspect()["State"]["Pid"])

    @property
    def running(self) -> bool:
        """Whether the engine reports the container as running."""
        return bool(self.inspect()["State"]["Running"])

    def address(self, network: str | None = None) -> str:
        """Return the IPv4 address on a network (by default the first), or an empty string."""
        networks = self.inspect()["NetworkSettings"]["Networks"]
        return str(networks[network or next(iter(networks))]["IPAddress"]) if networks else ""

    def start(self) -> Container:
        """Start or restart the stopped container."""
        self._call("POST", "/start")
        return self

    def kill(self, number: signal.Signals = signal.SIGKILL) -> int:
        """Signal the main process directly, bypassing the engine, and return its pid."""
        pid = self.pid
        if not pid:  # pid 0 would signal this process group
            raise ProcessLookupError(f"{self.name} is not running")
        os.kill(pid, number)
        return pid

    def stop(self, timeout_s: int = 1) -> None:
        """Stop the container through the engine: SIGTERM, then SIGKILL after ``timeout_s``."""
        self._call("POST", "/stop", t=timeout_s)

    def restart(self, timeout_s: int = 0) -> None:
        """Restart the container through the engine."""
        self._call("POST", "/restart", t=timeout_s)

    def pause(self) -> None:
        self._call("POST", "/pause")

    def unpause(self) -> None:
        self._call("POST", "/unpause")

    def rename(self, name: str) -> None:
        self._call("POST", "/rename", name=name)
        self.name = name

    def remove(self) -> None:
        """Remove the container, as ``rm -f`` does."""
        self._call("DELETE", force=True, v=True)

    def execute(self, *command: str) -> str:
        """Run a command in the container as root through ``nsenter``, and return its output.

        Raises :class:`OSError`.
        """
        return self.engine.enter(self.pid, *command)

    def logs(self) -> str:
        """Return the container's stdout and stderr, with the engine's stream framing."""
        return self.engine.api.text("GET", f"/containers/{self.name}/logs", stdout=True, stderr=True)


class Engine:
    """An engine in a sandbox. ``service`` is the process that serves the API."""

    kind = ""

    def __init__(self, sandbox: Sandbox, options: Sequence[str] = ()) -> None:
        self.sandbox = sandbox
        self.options = tuple(options)
        self.socket = sandbox.folder / "engine.sock"
        self.api = EngineApi(self.socket)
        self.service: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """The URL of the API socket, in the form that ``--engine`` takes."""
        return f"unix://{self.socket}"

    def log(self) -> str:
        """Return the engine's logs."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.sandbox.folder.glob("*.log")))

    # Containers

    def import_image(self, name: str = IMAGE, tar: bytes | None = None) -> None:
        """Create an image from a tar of a root file system. The default is busybox."""
        repository, _, tag = name.partition(":")
        body = busybox.archive() if tar is None else tar
        self.api.call("POST", "/images/create", body, fromSrc="-", repo=repository, tag=tag)

    def create(
        self,
        name: str,
        *command: str,
        labels: Mapping[str, str] | None = None,
        network: str | None = None,
        host: Mapping[str, Any] | None = None,
        image: str = IMAGE,
        **config: Any,
    ) -> Container:
        """Create a container without starting it.

        Args:
            name: at least two characters.
            command: the container's command. By default it sleeps until SIGTERM.
            labels: the container's labels.
            network: a network name, ``host``, ``none`` or ``container:NAME``; None for the default bridge.
            host: additional ``HostConfig`` fields, such as ``Dns``, ``Memory`` or ``RestartPolicy``.
            image: the image name.
            config: additional request fields, such as ``Hostname``, ``Healthcheck`` or ``StopSignal``.
        """
        settings = {"CgroupParent": f"/{self.sandbox.name}", **(host or {})}
        if network is not None:
            settings["NetworkMode"] = network
        body = {
            "Image": image,
            "Cmd": list(command or busybox.SLEEP_COMMAND),
            "Labels": dict(labels or {}),
            "HostConfig": settings,
        }
        self.api.call("POST", "/containers/create", {**body, **config}, name=name)
        return Container(self, name)

    def run(self, name: str, *command: str, **settings: Any) -> Container:
        """Create and start a container; see :meth:`create`."""
        return self.create(name, *command, **settings).start()

    def containers(self) -> list[Container]:
        """Return all containers, including stopped ones but excluding the infra containers of pods."""
        entries, *_ = eventually(self._list_containers, TIMEOUT_S, "a list of containers")
        names = [str(entry["Names"][0]).lstrip("/") for entry in entries]
        return [Container(self, name) for name in names if not name.endswith("-infra")]

    def _list_containers(self) -> tuple[list[dict[str, Any]]]:
        """Return the engine's container list. Podman returns 500 ("no such process") while a container is exiting."""
        return (self.api.call("GET", "/containers/json", all=True),)

    def remove_all(self) -> None:
        """Remove all containers, so that the next test can reuse the engine."""
        for container in self.containers():
            container.remove()

    def make_network(self, name: str, subnet: str | None = None, **settings: Any) -> str:
        """Create a bridge network and return its name."""
        body: dict[str, Any] = {"Name": name, "Driver": "bridge", **settings}
        if subnet is not None:
            body["IPAM"] = {"Config": [{"Subnet": subnet}]}
        self.api.call("POST", "/networks/create", body)
        return name

    def connect(self, network: str, container: Container) -> None:
        """Attach a running container to a network."""
        self.api.call("POST", f"/networks/{network}/connect", {"Container": container.name})

    def disconnect(self, network: str, container: Container) -> None:
        """Detach a running container from a network."""
        self.api.call("POST", f"/networks/{network}/disconnect", {"Container": container.name, "Force": True})

    def enter(self, pid: int, *command: str) -> str:
        """Run a command in the network and mount namespaces of a process."""
        return self.sandbox.run("nsenter", f"--target={pid}", "--mount", "--net", "--", *command)

    # Faults

    def start(self) -> Engine:
        """Start the engine and wait until its API responds. Raises :class:`RuntimeError` with the log."""
        self._start()
        try:
            eventually(self._is_ready, TIMEOUT_S, f"{self.kind} to respond")
        except TimeoutError as error:
            raise RuntimeError(f"{error}\n{self.log()}") from error
        return self

    def _start(self) -> None:
        raise AssertionError("subclasses must implement _start")

    def _is_ready(self) -> bool:
        if self.service is not None and self.service.poll() is not None:
            raise RuntimeError(f"{self.kind} exited with code {self.service.returncode}\n{self.log()}")
        return self.api.ping()

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Signal the API process and wait for it to exit. :meth:`start` restarts it."""
        assert self.service is not None, "the engine is not running"
        self.service.send_signal(number)
        self.service.wait(TIMEOUT_S)
        self.service = None

    def restore(self) -> None:
        """Restart the engine if it was killed."""
        if self.service is None:
            self.start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze the API process for the duration of the block. It accepts connections but does not respond."""
        assert self.service is not None, "the engine is not running"
        freeze(self.service.pid)
        try:
            yield
        finally:
            self.service.send_signal(signal.SIGCONT)

    def pids_of(self, program: str) -> list[int]:
        """Return the pids of the sandbox's processes whose program name starts with ``program``."""
        return [pid for pid in self.sandbox.processes() if _program(pid).startswith(program)]

    def shim_pid(self, container: Container) -> int:
        """Return the pid of a container's shim or conmon, which is the parent of its main process.

        Raises:
            ProcessLookupError: the shim was killed, or the container is not running.
        """
        try:
            status = Path(f"/proc/{container.pid}/stat").read_text()
        except OSError as error:
            raise ProcessLookupError(f"{container.name} is not running") from error
        parent = int(status.rpartition(")")[2].split()[1])
        if _program(parent) not in SHIM_PROGRAMS:
            raise ProcessLookupError(f"{container.name} has no shim process")
        return parent


def _program(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/exe").readlink().name
    return ""
