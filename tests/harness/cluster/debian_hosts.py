"""Debian hosts that boot with a real systemd, journald, systemd-networkd and systemd-resolved, on a private bridge.

A host's disk is an overlay over the layers that ``tests/install-layers`` builds, and survives reboots. Each host has
its own mount, PID, network, UTS, IPC and cgroup namespaces. ``/sys`` and ``/proc/sys`` are read-only, except for the
host's own ``/proc/sys/net``. No cgroup controller is enabled, so the hosts have no resource limits. This keeps
well-behaved programs apart; it is not a security boundary.

The bridge has no route to the outside. Its address is the hosts' gateway and name server, which knows only
``OUTSIDE_NAME``. Needs root, overlayfs, a mounted cgroup2 and the layers.
"""

import contextlib
import re
import shlex
import shutil
import subprocess
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from harness.cluster.hosts import NETWORK, Hosts, hosts, run
from harness.cluster.releases import RELEASES
from harness.cluster.requirements import CLIENTS, require, require_root, require_tool
from harness.cluster.setup_hosts import join_commands
from harness.cluster.systemd import Systemd, remove_cgroups
from harness.containers import busybox, image
from harness.containers.sandbox import cgroup_roots
from harness.dev.tree import ROOT
from harness.waiting import eventually

LAYERS: Final = CLIENTS / "layers"
ENGINES: Final = "engines"
"""The layer with Docker 26, Compose, Buildx and Podman."""
DOCKER_28: Final = "docker-28"
"""The layer with Docker 28.5 and Compose, from Debian testing."""
DOCKER_29: Final = ("docker-29", DOCKER_28)
"""The layers with the daemon of Docker 29.6, and the client, containerd and Compose of ``DOCKER_28``."""
PODMAN: Final = "podman"
"""The layer with only Podman. Docker's firewall drops the packets that other hosts send to Podman's containers."""
NETWORK_TOOLS: Final = "network-tools"
"""The layer with ufw, wireguard-go, wg, iperf3 and conntrack. List it after an engine, whose users it would hide."""
FIREWALLD: Final = "firewalld"
"""The layer with firewalld, which starts at boot with its default settings. List it after an engine."""
WITH_PYTHON: Final = ("python", "systemd", "debian")
"""The usual system below those layers: Debian 13 with its own ``python3``, and ``python3.15`` from conda-forge."""
PLAIN: Final = ("plain", "debian")
"""Debian 13 with Podman and without Python."""
PLAIN_BOOKWORM: Final = ("plain-bookworm", "bookworm")
"""Debian 12 with Docker and without Python."""
GATEWAY: Final = f"{NETWORK}.254"
OUTSIDE_NAME, OUTSIDE_ADDRESS = "www.example.com", "192.0.2.80"
BUSYBOX: Final = "busybox:1.37"
SOCKETS: Final = {"docker": "/run/docker.sock", "podman": "/run/podman/podman.sock"}
TIMEOUT_S: Final = 300.0

# Runs as PID 1 of the new namespaces, in the host's folder. It follows systemd's "Container Interface".
_INIT: Final = """
mount -t overlay overlay -o lowerdir={layers},upperdir=disk,workdir=work root
cd root
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
cat proc/sys/kernel/random/uuid >../boot_id
mount --bind ../boot_id proc/sys/kernel/random/boot_id
[ ! -e proc/sysrq-trigger ] || mount --bind /dev/null proc/sysrq-trigger
mount -t sysfs sysfs sys
mount -o remount,bind,ro sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev/
mkdir dev/pts dev/shm dev/net
[ ! -e /dev/net/tun ] || cp -a /dev/net/tun dev/net/
ln -s pts/ptmx dev/ptmx
mount -t devpts -o newinstance,ptmxmode=0666,mode=620,gid=5 devpts dev/pts
{mounts}
mkdir -p .old
pivot_root . .old
cd /
hash -r
export PATH=/usr/sbin:/usr/bin
umount --lazy /.old
mount --make-rshared /
exec env -i container=other setpriv --bounding-set -sys_module,-sys_time,-sys_rawio,-syslog,-mac_admin,-audit_control \\
    /usr/lib/systemd/systemd
"""
_JOIN_CGROUP: Final = ("sh", "-ec", 'mkdir -p "$0"; echo 0 >"$0/cgroup.procs"; exec "$@"')
_LOGIN: Final = (
    *("/usr/bin/env", "-i", "--chdir=/root", "HOME=/root", "LANG=C.UTF-8", "SYSTEMD_PAGER="),
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
)
# An overlay cannot hold the layers of another, so these directories of /var/lib are outside it.
_DATA: Final = ("docker", "containerd", "containers", "kubelet", "volumes")
# These units would act on the kernel, which the hosts share with the machine, or need a terminal or the Internet.
_MASKED: Final = (
    *(f"systemd-{name}.service" for name in ("sysctl", "binfmt", "modules-load", "pstore", "remount-fs")),
    *(f"sys-kernel-{name}.mount" for name in ("debug", "tracing", "config")),
    *("proc-sys-fs-binfmt_misc.automount", "proc-sys-fs-binfmt_misc.mount", "sys-fs-fuse-connections.mount"),
    *("dev-hugepages.mount", "console-getty.service", "getty.target"),
    *("apt-daily.timer", "apt-daily-upgrade.timer", "fstrim.timer"),
)
_ENABLED: Final = {"multi-user": "systemd-networkd.service", "network-online": "systemd-networkd-wait-online.service"}
_LINKS: Final = {
    "resolv.conf": "../run/systemd/resolve/stub-resolv.conf",
    **{f"systemd/system/{by}.target.wants/{unit}": f"/usr/lib/systemd/system/{unit}" for by, unit in _ENABLED.items()},
    **{f"systemd/system/{unit}": "/dev/null" for unit in _MASKED},
}
# Podman's default limits need the pids controller and CAP_SYS_RESOURCE, which the hosts may lack.
_PODMAN_LIMITS: Final = '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\n'
_UPSTREAM_LOG: Final = "upstream.log"
_installations: Final[dict[str | None, bytes]] = {}


class Host(Systemd):
    """A host. Use :func:`debian_hosts` to create and erase it.

    Attributes:
        layers: the names of its layers above ``system``, from the top down. They may change before the first boot.
        system: the lowest layers, such as ``PLAIN``. They may also change before the first boot.
        mounts: directories of the machine, by their path on the host. They are mounted at each boot.
        environment: further variables for the commands that a test runs on the host.
        first: the first host of its network, which is usually a node.
    """

    def __init__(self, network: Hosts, number: int, name: str, folder: Path, layers: Sequence[str]) -> None:
        self.network, self.number, self.name, self.folder = network, number, name, folder / name
        self.address = network.address(number)
        self.layers = list(layers)
        self.system: Sequence[str] = WITH_PYTHON
        self.mounts = {"/share": folder / "share", "/wheels": LAYERS / "wheels"}
        self.mounts |= {f"/var/lib/{data}": self.folder / "data" / data for data in _DATA}
        self.environment: dict[str, str] = {}
        self.first = self
        self._cgroup = _cgroup2() / network.names[number]
        self._pid = 0
        self._write_disk()

    def _write_disk(self) -> None:
        link = f"Address={self.address}/24\nGateway={GATEWAY}\nDNS={GATEWAY}\nLinkLocalAddressing=no\n"
        self.write("/etc/systemd/network/eth0.network", f"[Match]\nName=eth0\n[Network]\n{link}")
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n::1 localhost\n127.0.1.1 {self.name}\n")
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        self.write("/etc/pip.conf", "[global]\nno-index = true\nfind-links = /wheels\n")
        self.write("/etc/containers/containers.conf.d/limits.conf", _PODMAN_LIMITS)
        for name, target in _LINKS.items():
            (path := self.folder / "disk/etc" / name).parent.mkdir(parents=True, exist_ok=True)
            path.symlink_to(target)

    # Power

    @property
    def running(self) -> bool:
        """Whether the host is powered on."""
        return bool(self._pid) and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process ID of systemd outside its namespace. Raises :class:`OSError` if the host is off."""
        if not self.running:
            raise OSError(f"{self.name} is not running: {(self.folder / 'log').read_text()}")
        return self._pid

    def power_on(self) -> None:
        """Start to boot, with new namespaces, an empty ``/run`` and an unconfigured ``eth0``."""
        assert not self.running
        for layer in (names := [*self.layers, *self.system]):
            require((LAYERS / f"{layer}.done").exists(), f"the layer {layer}: make layer-{layer}")
        for directory in (self.folder / "work", self.folder / "root", *self.mounts.values()):
            directory.mkdir(parents=True, exist_ok=True)
        mounts = (f"mount --mkdir --bind {shlex.quote(str(source))} .{path}" for path, source in self.mounts.items())
        init = _INIT.format(layers=":".join(str(LAYERS / name) for name in names), mounts="\n".join(mounts))
        # Only PID 1 joins the host's cgroup, because systemd cannot move a process that it does not see.
        command = ["nsenter", f"--net={self._replace_network()}", "unshare", "--pid", "--fork", "--kill-child"]
        command += [*_JOIN_CGROUP, str(self._cgroup), "unshare", "--mount", "--uts", "--ipc", "--cgroup"]
        with (self.folder / "log").open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603
                [*command, "sh", "-ec", init], cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._pid = super().pid

    def _replace_network(self) -> str:
        """Replace the host's network namespace by an empty one with a link to the bridge, and return its path."""
        name, bridge, link = self.network.names[self.number], self.network.bridge, f"v{self.number}"
        run("ip", "-n", bridge, "link", "del", link)
        run("ip", "netns", "del", name)
        run("ip", "netns", "add", name)
        address = ("address", f"02:00:00:00:00:{self.number + 1:02x}")  # the other hosts have cached it
        run("ip", "-n", bridge, "link", "add", link, "type", "veth", "peer", "name", "eth0", *address, "netns", name)
        run("ip", "-n", bridge, "link", "set", link, "master", "br0", "up")
        return f"/run/netns/{name}"

    def wait_for_boot(self) -> None:
        """Wait until the network and the resolver are up. Other units may still be starting."""
        eventually(lambda: Path(f"/proc/{self.pid}/comm").read_text() == "systemd\n", 60, f"systemd on {self.name}")
        ready = "systemctl is-active systemd-resolved && ip route | grep default"
        eventually(lambda: self.output(ready), TIMEOUT_S, f"the network of {self.name}")

    def boot(self) -> None:
        """Power the host on, and wait for its network."""
        self.power_on()
        self.wait_for_boot()

    def power_off(self) -> None:
        """Shut the host down in order."""
        self.shell("systemctl poweroff")
        self._process.wait(TIMEOUT_S)
        self.crash()

    def crash(self) -> None:
        """Kill all processes of the host at once, if it is running."""
        if self.running:
            self._process.kill()
            self._process.wait()
        eventually(lambda: remove_cgroups(self._cgroup.name), TIMEOUT_S, f"the processes of {self.name} to exit")

    def reboot(self) -> None:
        """Shut the host down in order, and boot it."""
        self.power_off()
        self.boot()

    # Commands and files

    def argv(self, *argv: str) -> list[str]:
        """Return the arguments that run a command as root, with the environment of a login."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [*_JOIN_CGROUP, str(self._cgroup / "shell"), *super().argv(*_LOGIN, *variables, *argv)]

    def shell(self, script: str, stdin: str = "", timeout_s: float = TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root. It stops at the first command that fails."""
        argv = self.argv("bash", "-ec", script)
        return subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False)  # noqa: S603

    def output(self, script: str, stdin: str = "", timeout_s: float = TIMEOUT_S) -> str:
        """Run a shell script as root and return its stdout. Raises :class:`OSError` if it fails."""
        result = self.shell(script, stdin, timeout_s)
        if result.returncode:
            raise OSError(f"{self.name}: {script}: exit code {result.returncode}\n{result.stdout}{result.stderr}")
        return result.stdout

    def pipe(self, script: str, stdin: bytes = b"") -> bytes:
        """Like :meth:`output`, for binary data."""
        argv = self.argv("bash", "-ec", script)
        result = subprocess.run(argv, input=stdin, capture_output=True, timeout=TIMEOUT_S, check=False)  # noqa: S603
        if result.returncode:
            raise OSError(f"{self.name}: {script}: exit code {result.returncode}\n{result.stderr.decode()}")
        return result.stdout

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file and create its directories. The host may be off."""
        if self.running:
            self.output(f"install -D -m {mode:o} /dev/stdin {shlex.quote(path)}", text)
            return
        (file := self.folder / "disk" / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def restart(self, units: str) -> None:
        """Restart units, although Docker's allow only three starts a minute."""
        self.output(f"systemctl reset-failed {units}; systemctl restart {units}")

    def log(self, unit: str = "discovery*") -> str:
        """Return the journal of the units that match a pattern, or the output of a boot that failed."""
        if not self.running:
            return (self.folder / "log").read_text()
        return self.shell(f"journalctl --output short-precise --unit {shlex.quote(unit)}").stdout

    def resolve(self, name: str) -> list[str]:
        """Return the IPv4 addresses that the C library finds for a name."""
        return sorted({line.split()[0] for line in self.shell(f"getent ahostsv4 {name}").stdout.splitlines()})

    def upstream_queries(self) -> list[str]:
        """Return the names for which any host has asked the gateway's name server, in order."""
        log = (self.folder.parent / _UPSTREAM_LOG).read_text()
        return re.findall(r"query\[\w+\] (\S+) from", log.lower())

    # Software

    @property
    def engine(self) -> str:
        """The command of the host's container engine. It is ``docker`` if the host has both."""
        has_docker = any((LAYERS / layer / "usr/bin/docker").exists() for layer in (*self.layers, *self.system))
        return "docker" if has_docker else "podman"

    def checkout(self, release: str | None = None) -> str:
        """Return the host's path of a copy of the working tree, or of a release from the git history."""
        target = self.mounts["/share"] / (release or "checkout")
        if not target.exists():
            copy_source(target, release)
        return f"/share/{target.name}"

    def install(self, release: str | None = None) -> None:
        """Install the working tree or a release on a host without the program, as docs/install.md says.

        The commands take a while, so each process runs them once, and copies their result to further hosts.
        """
        if release in _installations:
            self.pipe("tar -xC /", _installations[release])
            return
        source = self.checkout(release)
        page = self.mounts["/share"] / Path(source).name / "docs/install.md"
        self.output(f"cd {source}\n{code_blocks(page, 'Install with pip')[0]}")
        _installations[release] = self.pipe("tar -cC / opt/discovery usr/local/bin/discovery")

    def import_busybox(self, engine: str = "docker") -> None:
        """Wait for ``docker`` or ``podman``, and give it a stand-in for the image ``BUSYBOX``."""
        eventually(lambda: self.output(f"{engine} info"), TIMEOUT_S, f"{engine} on {self.name}")
        self.pipe(f"{engine} import --change 'ENV PATH=/bin' - {BUSYBOX}", busybox.archive())

    def build_image(self, release: str | None = None) -> None:
        """Build the unmodified Dockerfile with Docker as the image ``discovery``, on a stand-in for its base image."""
        eventually(lambda: self.output("docker info"), TIMEOUT_S, f"docker on {self.name}")
        base = image.base_image(LAYERS / "wheels")
        self.pipe(f"docker import --change 'ENV PATH=/usr/local/bin:/usr/bin:/bin' - {image.BASE}", base)
        options = f"--build-arg BASE={image.BASE}" if release else ""  # a release can have another default
        self.output(f"docker build {options} --tag discovery {self.checkout(release)}", timeout_s=3 * TIMEOUT_S)


def copy_source(target: Path, release: str | None = None) -> None:
    """Copy the working tree, or a release from the git history, to a new directory."""
    target.mkdir(parents=True)
    files = "git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T -"
    archive = f"git archive {RELEASES[release]}" if release else files
    run("bash", "-c", f'set -o pipefail; cd "$0" && {archive} | tar -xC "$1"', str(ROOT), str(target))


def code_blocks(page: str | Path, title: str, language: str = "sh") -> list[str]:
    """Return the code blocks between a heading of a page in docs/ and the next one, with the hosts' addresses."""
    text = re.split(rf"(?m)^#+ {re.escape(title)}\n", (ROOT / "docs" / page).read_text())[1]
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", re.split(r"\n##+ ", text)[0], re.M | re.S)
    return [block.replace("10.0.0.", f"{NETWORK}.") for block in blocks]


def set_up_cluster(nodes: Sequence[Host], edges: Sequence[Host] = (), options: str = "") -> dict[str, str]:
    """Run ``discovery init --systemd`` on the first node, and the commands that it prints on the other hosts.

    Returns:
        The output of each host's command, by host name.
    """
    outputs = {nodes[0].name: nodes[0].output(f"discovery init --systemd {options}")}
    join_node, join_edge = join_commands(outputs[nodes[0].name])
    outputs |= {node.name: node.output(join_node) for node in nodes[1:]}
    return outputs | {edge.name: edge.output(join_edge) for edge in edges}


def set_up_tracking(nodes: Sequence[Host], edges: Sequence[Host] = (), options: str = "") -> dict[str, str]:
    """Like :func:`set_up_cluster`, for hosts that register their containers without the container network."""

    def track(host: Host, command: str) -> str:
        # A host that already has an engine in its configuration keeps tracking alone.
        host.output(command.replace(" --containers", ""))
        engines = f'\n[containers]\nengines = ["unix://{SOCKETS[host.engine]}"]\n'
        host.output("cat >>/etc/discovery/discovery.toml", engines)
        return host.output(command)

    outputs = {nodes[0].name: track(nodes[0], f"discovery init --systemd --containers {options}")}
    join_node, join_edge = join_commands(outputs[nodes[0].name])
    outputs |= {node.name: track(node, join_node) for node in nodes[1:]}
    return outputs | {edge.name: track(edge, join_edge) for edge in edges}


@contextlib.contextmanager
def debian_hosts(
    folder: Path, names: Sequence[str], layers: Sequence[str] | Mapping[str, Sequence[str]] = (), *, boot: bool = True
) -> Iterator[list[Host]]:
    """Create one host for each name, and erase them after the block. They share the directory ``/share``.

    Args:
        folder: the directory for their disks, on a file system that overlayfs can write to.
        names: the host names. The addresses end in .1, .2 and so on.
        layers: the layers above ``systemd``, such as ``ENGINES``, from the top down; or those of each host name.
        boot: False leaves the hosts off, so that the test can write files and add mounts first.
    """
    require_root()
    require_tool("ip", "iproute2")
    require((LAYERS / "wheels.done").exists(), "the hosts' wheels: make layer-wheels")
    resolver = [require_tool("dnsmasq", "dnsmasq-base"), "--no-daemon", "--conf-file=/dev/null", "--no-resolv"]
    resolver += ["--no-hosts", "--local=/#/", f"--host-record={OUTSIDE_NAME},{OUTSIDE_ADDRESS}"]
    resolver += ["--log-queries", f"--log-facility={folder / _UPSTREAM_LOG}"]
    folder.mkdir(parents=True, exist_ok=True)
    layers_of = layers if isinstance(layers, Mapping) else dict.fromkeys(names, layers)
    with hosts(len(names)) as network, contextlib.ExitStack() as stack:
        with network.inside():
            dnsmasq = stack.enter_context(subprocess.Popen(resolver, stderr=subprocess.DEVNULL))  # noqa: S603
        stack.callback(dnsmasq.kill)
        stack.callback(shutil.rmtree, folder / "share", ignore_errors=True)
        created = [Host(network, number, name, folder, layers_of[name]) for number, name in enumerate(names)]
        for host in created:
            host.first = created[0]
            stack.callback(shutil.rmtree, host.folder)
            stack.callback(host.crash)
        if boot:
            boot_all(created)
        yield created


def boot_all(stopped: Sequence[Host]) -> None:
    """Boot several hosts at the same time."""
    for host in stopped:
        host.power_on()
    for host in stopped:
        host.wait_for_boot()


def _cgroup2() -> Path:
    roots = [root for root in cgroup_roots() if (root / "cgroup.controllers").exists()]
    require(bool(roots), "a mounted cgroup2")
    return roots[0]
