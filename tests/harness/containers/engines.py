"""Real container engines for tests: a dockerd, a Podman with its API service, each in a room of its own.

::

    with docker() as engine:                      # or podman(); skips with the reason where that cannot be
        web = engine.run("web", *busybox.serving(8080), labels={"discovery.service": "web"})
        os.kill(web.pid, signal.SIGKILL)          # pids are those that everybody sees

The engine is up and has the image ``bb:1`` (busybox, made here) when the block begins; when it ends, also by an
exception, no process, mount, network or control group of it is left. ``engine.socket`` is the API's socket,
``engine.room.prefix`` what stands before a command that is to run beside the engine (its network, its mounts).
Faults: :meth:`Engine.kill`, :meth:`Engine.start`, :meth:`Engine.pause`, :meth:`Engine.pids_of` (pids of shims, conmons).
``docker`` has a containerd of its own beside it, which may be killed alone. For a bare runtime see
:mod:`harness.containers.runtimes`.

Debian packages: docker.io containerd runc podman conmon netavark aardvark-dns catatonit busybox-static iptables.
"""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from harness.cluster.nodes import eventually
from harness.cluster.requirements import require_tool
from harness.containers import busybox
from harness.containers.engine_base import IMAGE, Container, Engine
from harness.containers.sandbox import TIMEOUT_S, Sandbox, open_sandbox, require_sandbox


class Docker(Engine):
    """dockerd with a containerd of its own beside it."""

    kind = "docker"

    def __init__(self, place: Sandbox, options: Sequence[str] = (), bridge: str = "172.30.9.1/24") -> None:
        super().__init__(place, options)
        self.bridge = bridge
        self.containerd: subprocess.Popen[bytes] | None = None

    def _start(self) -> None:
        folder = self.sandbox.folder
        if self.containerd is None:
            self.start_containerd()
        (folder / "daemon.json").write_text("{}")
        line = ["dockerd", "--config-file", f"{folder}/daemon.json", "--containerd", f"{folder}/containerd.sock"]
        line += ["--data-root", f"{folder}/data", "--exec-root", f"{folder}/exec", "--pidfile", f"{folder}/pid"]
        line += ["--host", self.url, "--bip", self.bridge, "--shutdown-timeout", "1", *self.options]
        self.service = self.sandbox.start(line, "dockerd.log")

    def kill_containerd(self) -> None:
        """Kill -9 of containerd alone."""
        assert self.containerd is not None, "it does not run"
        self.containerd.kill()
        self.containerd.wait()
        self.containerd = None
        (self.sandbox.folder / "containerd.sock").unlink(missing_ok=True)

    def restore(self) -> None:
        """Start what was killed, and only that."""
        if self.containerd is None:
            self.start_containerd()
        super().restore()

    def start_containerd(self) -> None:
        """Start containerd, again; a dockerd that runs finds it by itself."""
        folder = self.sandbox.folder
        (folder / "containerd.toml").write_text(_CONTAINERD.format(folder=folder))
        self.containerd = self.sandbox.start(["containerd", "-c", f"{folder}/containerd.toml"], "containerd.log")
        eventually((folder / "containerd.sock").exists, TIMEOUT_S, "the socket of containerd")


class Podman(Engine):
    """The API service of Podman, rootful, with runc; ``podman`` of the command line by :meth:`command`."""

    kind = "podman"

    def __init__(self, place: Sandbox, options: Sequence[str] = (), config: str = "") -> None:
        super().__init__(place, options)
        self.config = config

    @property
    def environment(self) -> dict[str, str]:
        """For every podman of this engine."""
        return {"CONTAINERS_CONF": str(self.sandbox.folder / "containers.conf")}

    def command_line(self, *arguments: str) -> list[str]:
        """The command line of a podman of this engine, for within the room."""
        folder = self.sandbox.folder
        roots = ["--root", f"{folder}/root", "--runroot", f"{folder}/run", "--tmpdir", f"{folder}/temporary"]
        return ["podman", *roots, *self.options, *arguments]

    def command(self, *arguments: str) -> str:
        """Run ``podman ARGUMENTS`` and return what it printed. Raises :class:`OSError` when it fails."""
        assign = [f"{name}={value}" for name, value in self.environment.items()]
        return self.sandbox.run("env", *assign, *self.command_line(*arguments))

    def make_pod(self, name: str) -> None:
        """Make an empty pod. Its control group is the room's: one of the pod's own needs every controller there is."""
        self.command(
            "pod", "create", "--name", name, "--share-parent=false", "--cgroup-parent", f"/{self.sandbox.name}"
        )

    def run_in_pod(self, pod: str, name: str, labels: Mapping[str, str]) -> Container:
        """Run a container that sleeps in a pod."""
        words = [word for label, value in labels.items() for word in ("--label", f"{label}={value}")]
        place = ["--pod", pod, "--cgroup-parent", f"/{self.sandbox.name}"]
        self.command("run", "--detach", *place, "--name", name, *words, IMAGE, *busybox.SLEEP_COMMAND)
        return Container(self, name)

    def check_health(self, container: Container) -> str:
        """Run the health check of a container now: Podman's timers need systemd. ``healthy`` or ``unhealthy``."""
        answer = self.api.call("GET", f"/libpod/containers/{container.name}/healthcheck")
        return str(answer["Status"])

    def import_image(self, name: str = IMAGE, tar: bytes | None = None) -> None:
        """As the base does it, on Podman's own path: the other one forgets the name."""
        body = busybox.archive() if tar is None else tar
        self.api.call("POST", "/libpod/images/import", body, reference=f"docker.io/library/{name}")

    def _start(self) -> None:
        folder = self.sandbox.folder
        (folder / "containers.conf").write_text(self.config or _CONTAINERS_CONF.format(folder=folder))
        line = self.command_line("system", "service", "--time=0", self.url)
        self.service = self.sandbox.start(line, "podman.log", self.environment)


_CONTAINERD: Final = """version = 2
root = "{folder}/containerd/root"
state = "{folder}/containerd/state"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "{folder}/containerd.sock"
[plugins."io.containerd.internal.v1.opt"]
path = "{folder}/containerd/opt"
"""

_CONTAINERS_CONF: Final = """[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
"""


def require_docker() -> None:
    """Skip the test where no Docker can run."""
    require_sandbox()
    for program, package in (("dockerd", "docker.io"), ("containerd", "containerd"), ("runc", "runc")):
        require_tool(program, package)
    require_tool("busybox", "busybox-static")


def require_podman() -> None:
    """Skip the test where no Podman can run."""
    require_sandbox()
    for name in ("podman", "conmon", "catatonit", "runc"):
        require_tool(name, name)
    require_tool("busybox", "busybox-static")
    require_tool("/usr/lib/podman/netavark", "netavark")


@contextlib.contextmanager
def docker(network: str | None = None, options: Sequence[str] = (), bridge: str = "172.30.9.1/24") -> Iterator[Docker]:
    """A started Docker that leaves nothing behind.

    Args:
        network: name of the network namespace it lies in (a host of :mod:`harness.cluster.hosts`); None: a new one.
        options: further ones of dockerd: ``--live-restore``.
        bridge: address of ``docker0`` and its network: containers of several hosts should differ.
    """
    require_docker()
    with open_sandbox(network) as place:
        engine = Docker(place, options, bridge)
        engine.start()
        engine.import_image()
        yield engine


@contextlib.contextmanager
def podman(network: str | None = None, options: Sequence[str] = (), config: str = "") -> Iterator[Podman]:
    """A started Podman that leaves nothing behind.

    Args:
        network: as for :func:`docker`.
        options: further ones of podman, before its subcommand: ``--hooks-dir``.
        config: text of ``containers.conf``, for another network backend; empty: netavark and runc.
    """
    require_podman()
    with open_sandbox(network) as place:
        engine = Podman(place, options, config)
        engine.start()
        engine.import_image()
        yield engine
