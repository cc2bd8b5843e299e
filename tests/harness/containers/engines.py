"""Real container engines for tests: dockerd and Podman's API service, each in its own sandbox.

::

    with docker() as engine:                      # or podman(); skips the test if the engine cannot run
        web = engine.run("web", *busybox.httpd_command(8080), labels={"discovery.service": "web"})
        os.kill(web.pid, signal.SIGKILL)          # containers are visible in the test's PID namespace

On entry the engine is running and has the busybox image ``bb:1``. On exit, even after an exception, all of its
processes, mounts, networks and cgroups are removed. ``engine.socket`` is the API socket. ``engine.sandbox.prefix`` is a
wrapper command that runs a program in the engine's network and mount namespaces.

To inject faults, use :meth:`Engine.kill`, :meth:`Engine.start`, :meth:`Engine.paused` and :meth:`Engine.pids_of`.
Docker has its own containerd, which can be killed separately. For a bare runtime, see
:mod:`harness.containers.runtimes`.

Debian packages: docker.io containerd runc podman conmon netavark aardvark-dns catatonit busybox-static iptables.
"""

import contextlib
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from harness.cluster.requirements import require_tool
from harness.containers import busybox
from harness.containers.engine_base import IMAGE, Container, Engine
from harness.containers.sandbox import TIMEOUT_S, Sandbox, open_sandbox, require_sandbox
from harness.waiting import eventually


class Docker(Engine):
    """A dockerd with its own containerd."""

    kind = "docker"

    def __init__(self, sandbox: Sandbox, options: Sequence[str] = (), bridge: str = "172.30.9.1/24") -> None:
        super().__init__(sandbox, options)
        self.bridge = bridge
        self.containerd: subprocess.Popen[bytes] | None = None

    def _start(self) -> None:
        folder = self.sandbox.folder
        if self.containerd is None:
            self.start_containerd()
        (folder / "daemon.json").write_text("{}")
        command = ["dockerd", "--config-file", f"{folder}/daemon.json", "--containerd", f"{folder}/containerd.sock"]
        command += ["--data-root", f"{folder}/data", "--exec-root", f"{folder}/exec", "--pidfile", f"{folder}/pid"]
        command += ["--host", self.url, "--bip", self.bridge, "--shutdown-timeout", "1"]
        command += ["--cgroup-parent", f"/{self.sandbox.name}", *self.options]
        self.service = self.sandbox.start(command, "dockerd.log")

    def kill_containerd(self) -> None:
        """Kill only containerd, with SIGKILL."""
        assert self.containerd is not None, "containerd is not running"
        self.containerd.kill()
        self.containerd.wait()
        self.containerd = None
        (self.sandbox.folder / "containerd.sock").unlink(missing_ok=True)

    def restore(self) -> None:
        """Restart containerd and dockerd if they were killed."""
        if self.containerd is None:
            self.start_containerd()
        super().restore()

    def start_containerd(self) -> None:
        """Start containerd. A running dockerd reconnects to it automatically."""
        folder = self.sandbox.folder
        (folder / "containerd.toml").write_text(_CONTAINERD.format(folder=folder))
        self.containerd = self.sandbox.start(["containerd", "-c", f"{folder}/containerd.toml"], "containerd.log")
        eventually((folder / "containerd.sock").exists, TIMEOUT_S, "the socket of containerd")


class Podman(Engine):
    """Podman's API service, running as root with runc. :meth:`command` runs the ``podman`` CLI."""

    kind = "podman"

    def __init__(self, sandbox: Sandbox, options: Sequence[str] = (), config: str = "") -> None:
        super().__init__(sandbox, options)
        self.config = config

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables for every podman process of this engine."""
        return {"CONTAINERS_CONF": str(self.sandbox.folder / "containers.conf")}

    def command_line(self, *arguments: str) -> list[str]:
        """Return a ``podman`` command line for this engine, to be run inside the sandbox."""
        folder = self.sandbox.folder
        roots = ["--root", f"{folder}/root", "--runroot", f"{folder}/run", "--tmpdir", f"{folder}/temporary"]
        return ["podman", *roots, *self.options, *arguments]

    def command(self, *arguments: str) -> str:
        """Run ``podman ARGUMENTS`` and return its output. Raises :class:`OSError` if it fails."""
        assign = [f"{name}={value}" for name, value in self.environment.items()]
        return self.sandbox.run("env", *assign, *self.command_line(*arguments))

    def make_pod(self, name: str) -> None:
        """Create an empty pod in the sandbox's cgroup. A separate pod cgroup would need every controller."""
        self.command(
            "pod", "create", "--name", name, "--share-parent=false", "--cgroup-parent", f"/{self.sandbox.name}"
        )

    def run_in_pod(self, pod: str, name: str, labels: Mapping[str, str]) -> Container:
        """Run a sleeping container in a pod."""
        label_options = [word for label, value in labels.items() for word in ("--label", f"{label}={value}")]
        placement = ["--pod", pod, "--cgroup-parent", f"/{self.sandbox.name}"]
        self.command("run", "--detach", *placement, "--name", name, *label_options, IMAGE, *busybox.SLEEP_COMMAND)
        return Container(self, name)

    def check_health(self, container: Container) -> str:
        """Run a health check now and return ``healthy`` or ``unhealthy``. Podman's own timers need systemd."""
        response = self.api.call("GET", f"/libpod/containers/{container.name}/healthcheck")
        return str(response["Status"])

    def import_image(self, name: str = IMAGE, tar: bytes | None = None) -> None:
        """Import an image through the libpod API, because Podman's Docker-compatible endpoint drops the name."""
        body = busybox.archive() if tar is None else tar
        self.api.call("POST", "/libpod/images/import", body, reference=f"docker.io/library/{name}")

    def _start(self) -> None:
        folder = self.sandbox.folder
        (folder / "containers.conf").write_text(self.config or _CONTAINERS_CONF.format(folder=folder))
        command = self.command_line("system", "service", "--time=0", self.url)
        self.service = self.sandbox.start(command, "podman.log", self.environment)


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
    """Skip the test if Docker cannot run."""
    require_sandbox()
    for program, package in (("dockerd", "docker.io"), ("containerd", "containerd"), ("runc", "runc")):
        require_tool(program, package)
    require_tool("busybox", "busybox-static")


def require_podman() -> None:
    """Skip the test if Podman cannot run."""
    require_sandbox()
    for name in ("podman", "conmon", "catatonit", "runc"):
        require_tool(name, name)
    require_tool("busybox", "busybox-static")
    require_tool("/usr/lib/podman/netavark", "netavark")


@contextlib.contextmanager
def docker(network: str | None = None, options: Sequence[str] = (), bridge: str = "172.30.9.1/24") -> Iterator[Docker]:
    """Yield a running Docker engine, and remove all of its state on exit.

    Args:
        network: the network namespace to run in (a host of :mod:`harness.cluster.hosts`); None creates one.
        options: additional dockerd options, such as ``--live-restore``.
        bridge: the address and subnet of ``docker0``. Engines on different hosts should use different subnets.
    """
    require_docker()
    with open_sandbox(network) as sandbox:
        engine = Docker(sandbox, options, bridge)
        engine.start()
        engine.import_image()
        yield engine


@contextlib.contextmanager
def podman(network: str | None = None, options: Sequence[str] = (), config: str = "") -> Iterator[Podman]:
    """Yield a running Podman engine, and remove all of its state on exit.

    Args:
        network: as for :func:`docker`.
        options: additional global podman options, such as ``--hooks-dir``.
        config: the contents of ``containers.conf``. The default uses netavark and runc.
    """
    require_podman()
    with open_sandbox(network) as sandbox:
        engine = Podman(sandbox, options, config)
        engine.start()
        engine.import_image()
        yield engine
