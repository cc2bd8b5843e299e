"""The package and the archive of ``make dist``, used as the manual says on Debian hosts without Python or a network.

The upgrades start from the files of the previous release.
"""

import contextlib
import hashlib
import itertools
import json
import re
import shlex
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery import __version__
from harness.cluster.debian_hosts import (
    BUSYBOX,
    PLAIN,
    PLAIN_BOOKWORM,
    WITH_PYTHON,
    Host,
    boot_all,
    code_blocks,
    debian_hosts,
    set_up_cluster,
    set_up_tracking,
)
from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import request, running_node
from harness.cluster.releases import PREVIOUS
from harness.cluster.requirements import require, require_tool
from harness.containers.platform import dist_of
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

TIMEOUT_S = 120
DIST = ROOT / "dist"
PYTHON = "3.15"
ADDRESS = "10.1.2.3"
REGISTER = f"discovery register web --id web-0 --address {ADDRESS} --port http=8080 --ttl none"
DNS = ("127.0.0.1", 8600)
LOOKUP_INTERVAL_S = 0.02
SLEEP = "sh -c 'trap exit TERM; sleep 100000 & wait'"


@contextlib.contextmanager
def booted(folder: Path, names: Sequence[str], system: Sequence[str]) -> Iterator[list[Host]]:
    """Boot hosts that have the current files in /dist, and those of the previous release in /previous."""
    require((DIST / "SHA256SUMS").exists(), "packages: make dist")
    with debian_hosts(folder, names, boot=False) as hosts:
        for host in hosts:
            host.system = system
            host.mounts |= {"/dist": DIST, "/previous": dist_of(PREVIOUS)}
        boot_all(hosts)
        yield hosts


def follow(host: Host, page: str, title: str, directory: str = "/dist") -> str:
    """Run the first commands of a section of the manual."""
    return host.output(f"cd {directory}\n{code_blocks(page, title)[0]}")


def lookup(host: Host, service: str, tcp: bool = False) -> list[str]:
    with host.inside():
        return query_dns(DNS, f"{service}.default.svc.cluster.local", tcp=tcp).addresses


def wait_for(hosts: Sequence[Host], service: str, addresses: list[str]) -> None:
    for host in hosts:
        eventually(lambda: lookup(host, service) == addresses, TIMEOUT_S, f"{service} on {host.name}")  # noqa: B023


def wait_until_healthy(host: Host) -> None:
    eventually(lambda: host.output("discovery status"), TIMEOUT_S, "a healthy cluster")


@contextlib.contextmanager
def no_failed_lookups(hosts: Sequence[Host]) -> Iterator[None]:
    """Resolve the service web on each host throughout the block, over UDP and TCP in turn and without retries."""
    wait_for(hosts, "web", [ADDRESS])
    stop = threading.Event()

    def ask(host: Host) -> int:
        for count in itertools.count(1):
            assert lookup(host, "web", tcp=count % 2 == 0) == [ADDRESS], host.name
            if stop.wait(LOOKUP_INTERVAL_S):
                break
        return count

    with ThreadPoolExecutor(len(hosts)) as pool:
        askers = [pool.submit(ask, host) for host in hosts]
        try:
            yield
        finally:
            stop.set()
    counts = [asker.result() for asker in askers]
    print(f"none of {sum(counts)} lookups failed")
    assert min(counts) > 10


def running_releases(host: Host, unit: str = "discovery") -> set[str]:
    """Return the release of each process in a unit, by the directory in versions/ from which its Python comes."""
    processes = f"/sys/fs/cgroup/system.slice/{unit}.service/cgroup.procs"
    maps = host.output(f"for pid in $(cat {processes}); do cat /proc/$pid/maps || :; done")
    return {directory.partition("-")[0] for directory in re.findall(r"([^/]+)/lib/python3\.\d+/", maps)}


def check_security(hosts: Sequence[Host]) -> None:
    curl = f"curl -s -o /dev/null -w '%{{http_code}}' https://{hosts[0].address}:8500/api/v1/namespaces"
    assert hosts[1].shell(curl).returncode == 60, "the certificate is from the cluster's own CA"
    assert hosts[1].output(f"{curl} --cacert /etc/discovery/ca.pem") == "401"


def check_tracking(hosts: Sequence[Host], host: Host, engine: str) -> None:
    """Start and kill a container on one host, and check that all hosts follow."""
    host.import_busybox(engine)
    host.output(f"{engine} run --detach --name shop --label discovery.service=shop {BUSYBOX} {SLEEP}")
    addresses = host.output(f"{engine} inspect --format '{{{{.NetworkSettings.IPAddress}}}}' shop").split()
    assert addresses
    wait_for([host], "shop", addresses)
    for other in hosts:  # their DNS withholds an address that their own bridges have too
        eventually(lambda: addresses[0] in other.output("discovery instances shop"), TIMEOUT_S, other.name)  # noqa: B023
    host.output(f"{engine} kill shop; {engine} rm --force shop")
    wait_for(hosts, "shop", [])


def test_every_artifact_has_a_checksum_and_components_with_licenses() -> None:
    require((DIST / "SHA256SUMS").exists(), "packages: make dist")
    sums = {name: digest for digest, name in map(str.split, (DIST / "SHA256SUMS").read_text().splitlines())}
    files = [path for path in DIST.iterdir() if path.name != "SHA256SUMS"]
    assert sums == {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}

    sections = [section.splitlines() for section in (DIST / "COMPONENTS").read_text().split("\n\n")]
    components = {name: {tuple(row.split()[:2]) for row in rows} for name, *rows in sections}
    assert set(components) == set(sums) - {"COMPONENTS", "LICENSES"}
    packages = [name for name in components if name.endswith(".deb")]
    archives = [name for name in components if "-linux-" in name]
    others = set(components) - {*packages, *archives}
    assert len(packages) == len(archives) > 0
    assert sorted(Path(name).suffix for name in others) == [".gz", ".tgz", ".whl", ".whl"]

    licensed = set(re.findall(r"^={80}\n(\S+) (\S+)\n\n\s*\S", (DIST / "LICENSES").read_text(), re.M))
    for bundle in packages + archives:
        names = {name for name, _ in components[bundle]}
        assert names >= {"python", "openssl", "libffi", "aiohttp", "pysyncobj", "kazoo"}
        assert components[bundle] <= licensed


def test_lintian_finds_no_error_or_warning() -> None:
    """packaging/debian/lintian-overrides has the exceptions, with their reasons."""
    packages = sorted(DIST.glob("*.deb"))
    require(bool(packages), "packages: make dist")
    lintian = [require_tool("lintian", "lintian"), "--no-cfg", "--display-info", "--fail-on", "error,warning"]

    result = subprocess.run([*lintian, *packages], capture_output=True, text=True, check=False)

    print(result.stdout)
    assert result.returncode == 0, result.stdout + result.stderr


def test_archive_describes_its_commands_and_routes_as_the_source_does(tmp_path: Path) -> None:
    """Its bytecode lacks most docstrings and annotations."""
    require((DIST / "SHA256SUMS").exists(), "packages: make dist")
    [archive] = DIST.glob("discovery-*-linux-x86_64.tar.gz")
    subprocess.run(["tar", "-xzf", archive, "--strip-components=1", "-C", tmp_path], check=True)
    program = tmp_path / "bin/discovery"
    [python] = tmp_path.glob("versions/*/bin/python")
    inspection = "from discovery.base.validation.address_rules import canonical_address as f"
    inspection += "; print(f.__doc__, f.__annotations__)"

    def descriptions() -> tuple[bytes, bytes]:
        with running_node(tmp_path / "node", program=program) as node:
            return request(node.url, "GET", "/openapi.json").body, subprocess.check_output([program, "manual"])

    assert subprocess.check_output([python, "-c", inspection]) == b"None {}\n"
    from_bytecode = descriptions()

    for path in list(tmp_path.glob("versions/*/packages/discovery/**/*.pyc")):
        path.unlink()
    assert subprocess.check_output([python, "-c", inspection]) != b"None {}\n"
    assert descriptions() == from_bytecode


def test_package_gives_a_cluster_that_serves_through_an_upgrade_and_keeps_its_data(tmp_path: Path) -> None:
    with booted(tmp_path, ["n1", "n2", "n3", "worker"], PLAIN) as hosts:
        n1, n2, _, worker = hosts
        for host in hosts:
            follow(host, "install.md", "Install the package", "/previous")
            assert host.output("find /usr -name 'python*' -path '*bin/*'") == ""
        set_up_tracking(hosts[:3], [worker])
        check_security(hosts)
        check_tracking(hosts, worker, "podman")
        for host in n1, worker:
            assert host.show("FragmentPath") == "/usr/lib/systemd/system/discovery.service"
            host.output("systemctl reload discovery")

        n1.output(REGISTER)
        n2.output("systemctl enable --now discovery-attend")
        pids = [host.show("MainPID") for host in hosts]
        with no_failed_lookups(hosts):
            for host in hosts:
                assert running_releases(host) == {PREVIOUS}
                follow(host, "upgrade.md", "Upgrade the package")
                assert running_releases(host) == {__version__}
                assert len(host.output("ls /opt/discovery/versions").split()) == 1
                assert host.show("MemoryLow", "system.slice") != "0"
                assert host.output("systemd-analyze verify --man=no discovery.service 2>&1") == ""
        assert [host.show("MainPID") for host in hosts] == pids
        assert running_releases(n2, "discovery-attend") == {__version__}
        check_tracking(hosts, n2, "podman")
        worker.reboot()
        wait_for([worker], "web", [ADDRESS])

        for host in hosts:
            assert "Keeping /var/lib/discovery" in host.output("apt purge --yes discovery")
            assert (
                host.output("pgrep -a -f [/]opt/discovery/bin || :; find /opt -name discovery 2>/dev/null || :") == ""
            )
        for host in hosts:
            follow(host, "install.md", "Install the package")
            host.output("systemctl enable --now discovery")
        wait_for(hosts, "web", [ADDRESS])
        wait_until_healthy(n1)


def test_archive_gives_a_cluster_on_debian_12_that_serves_through_an_upgrade(tmp_path: Path) -> None:
    with booted(tmp_path, ["n1", "n2", "n3", "worker"], PLAIN_BOOKWORM) as hosts:
        directories = dict.fromkeys(hosts, "/opt/discovery") | {hosts[1]: "'/srv/100% my programs'"}

        def follow_in_directory(host: Host, page: str, title: str, source: str) -> None:
            host.output(f"cd {source}\n{code_blocks(page, title)[0].replace('/opt/discovery', directories[host])}")

        for host in hosts:
            assert (
                host.output(". /etc/os-release; echo $VERSION_ID; find /usr -name 'python*' -path '*bin/*'") == "12\n"
            )
            follow_in_directory(host, "install.md", "Install the archive", "/previous")
            eventually(lambda: host.output("docker info"), TIMEOUT_S, "Docker")  # noqa: B023
        set_up_tracking(hosts[:3], hosts[3:])
        check_security(hosts)
        check_tracking(hosts, hosts[3], "docker")

        hosts[0].output(REGISTER)
        with no_failed_lookups(hosts):
            for host in hosts:
                follow_in_directory(host, "upgrade.md", "Upgrade the archive", "/dist")
                assert running_releases(host) == {__version__}
                assert len(host.output(f"ls {directories[host]}/versions").split()) == 1
        check_tracking(hosts, hosts[1], "docker")


def test_hosts_of_the_previous_release_move_from_pip_to_the_package_while_they_serve(tmp_path: Path) -> None:
    with booted(tmp_path, ["n1", "worker"], WITH_PYTHON) as hosts:
        for host in hosts:
            host.install(PREVIOUS)
        set_up_cluster(hosts[:1], hosts[1:])
        hosts[0].output(REGISTER)
        with no_failed_lookups(hosts):
            for host in hosts:
                follow(host, "upgrade.md", "Upgrade the package")
                host.output("".join(code_blocks("upgrade.md", "Move from pip to the package")))
                assert running_releases(host) == {__version__}
                assert host.output("ls /opt/discovery").split() == ["bin", "libexec", "package", "versions"]
        for host in hosts:
            host.reboot()
            assert host.show("FragmentPath") == "/usr/lib/systemd/system/discovery.service"
        wait_for(hosts, "web", [ADDRESS])
        wait_until_healthy(hosts[0])


def test_refused_upgrade_leaves_every_process_its_files(tmp_path: Path) -> None:
    with booted(tmp_path, ["n1"], PLAIN) as (host,):
        follow(host, "install.md", "Install the package", "/previous")
        directories = "--config-dir '/etc/my discovery' --data-dir /srv/data"
        host.output(f"DISCOVERY_PROFILE=/etc/discovery/client.toml discovery init --systemd {directories}")
        host.output(REGISTER)
        host.output("systemd-run --unit app --property KillMode=mixed discovery run app --port 80 -- sleep 100000")
        host.output("cd '/etc/my discovery'; cp discovery.toml /root; echo '[invalid' >>discovery.toml")
        refused = host.shell("apt install --yes /dist/*_amd64.deb")
        assert refused.returncode != 0
        assert "dpkg --configure discovery" in refused.stdout + refused.stderr

        host.output("cp /root/discovery.toml '/etc/my discovery'")
        node = host.output("cut -d ' ' -f 2 /srv/data/lock").strip()
        host.output(f"kill -KILL {node}")
        eventually(lambda: node not in host.output("cat /srv/data/lock").split(), TIMEOUT_S, "a new node process")
        wait_until_healthy(host)
        assert running_releases(host) == {PREVIOUS}

        app = host.show("MainPID", "app")
        assert re.search(rf"still run discovery \S+: {app}\.", host.output("dpkg --configure discovery"))
        assert running_releases(host) == {__version__}
        host.output("systemctl stop app; /opt/discovery/libexec/prune")
        assert len(host.output("ls /opt/discovery/versions").split()) == 1


def test_package_restarts_the_overlay_and_removes_its_rules(tmp_path: Path) -> None:
    with booted(tmp_path, ["n1"], PLAIN) as (host,):
        follow(host, "install.md", "Install the package")
        host.output("discovery init --systemd --container-network")
        process, link = "systemctl show --property=MainPID discovery-overlay", "cat /sys/class/net/discovery0/ifindex"
        old_process, old_link = host.output(process), host.output(link)

        host.output("dpkg --install /dist/*_amd64.deb")
        host.output("systemctl is-active discovery-overlay")
        assert host.output(process) != old_process
        assert host.output(link) == old_link

        host.output("apt remove --yes discovery")
        assert "discovery" not in host.output("ip link; nft list tables")


class TestPolicyRcD:
    """An administrator's /usr/sbin/policy-rc.d forbids actions with exit code 101. These tests share a host."""

    @pytest.fixture(scope="class")
    @staticmethod
    def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
        with booted(tmp_path_factory.mktemp("hosts"), ["n1"], PLAIN) as (host,):
            follow(host, "install.md", "Install the package", "/previous")
            host.output("discovery init --systemd --container-network")
            host.output(REGISTER)
            # Only the names of these units matter here, so they need no registry to synchronize.
            idle = "[Service]\nEnvironmentFile=\nExecStart=\nExecStart=sleep 100000\n"
            host.write("/etc/systemd/system/discovery-sync@.service.d/idle.conf", idle)
            host.output("systemctl daemon-reload; systemctl start discovery-sync@a discovery-sync@b")
            yield host

    @staticmethod
    def processes(host: Host) -> dict[str, str]:
        """Return what changes when the daemon is upgraded, or when another unit restarts or stops."""
        pids = {name: host.show("MainPID", f"discovery-{name}") for name in ("overlay", "sync@a", "sync@b")}
        return pids | {"node": host.output("cat /var/lib/discovery/lock")}

    def test_forbidden_upgrade_leaves_the_processes_and_says_what_to_do(self, host: Host) -> None:
        host.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n", 0o755)
        before = self.processes(host)

        printed = host.output("dpkg --install /dist/*_amd64.deb")

        assert self.processes(host) == before
        assert running_releases(host) == {PREVIOUS}
        assert "Run `discovery upgrade`" in printed

        host.output("discovery upgrade")
        assert running_releases(host) == {__version__}

    def test_policy_decides_for_each_unit(self, host: Host) -> None:
        policy = '#!/bin/sh\n[ "$*" != "discovery-sync@a.service restart" ] || exit 101\n'
        host.write("/usr/sbin/policy-rc.d", policy, 0o755)
        before = self.processes(host)

        host.output("dpkg-reconfigure discovery")

        replaced = {name for name, pid in self.processes(host).items() if pid != before[name]}
        assert replaced == {"node", "overlay", "sync@b"}

    def test_forbidden_stop_leaves_the_processes_and_the_overlay(self, host: Host) -> None:
        host.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n", 0o755)
        before = self.processes(host)
        [service_address] = eventually(lambda: set(lookup(host, "web")) - {ADDRESS}, TIMEOUT_S, "a service address")

        printed = host.output("dpkg --purge discovery")

        assert self.processes(host) == before
        assert "These processes still run" in printed
        assert "discovery0" in host.output("ip link")
        assert host.output("find /etc/systemd/system -type l -name 'discovery*'") == ""
        wait_for([host], "web", [service_address])


class TestInstalledPackage:
    """These tests share a host, and run in order."""

    @pytest.fixture(scope="class")
    @staticmethod
    def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
        with booted(tmp_path_factory.mktemp("hosts"), ["n1"], PLAIN_BOOKWORM) as (host,):
            follow(host, "install.md", "Install the package")
            yield host

    def test_nothing_starts_before_init(self, host: Host) -> None:
        host.output("systemctl preset discovery discovery-agent discovery-attend")  # as the first boot of an image does
        assert host.output("systemctl list-units --plain --no-legend 'discovery*'") == ""
        assert host.output("find /etc /var/lib -maxdepth 4 -name 'discovery*' ! -path '/var/lib/dpkg/*'") == ""

    def test_man_page_and_completions_are_installed(self, host: Host) -> None:
        files = host.output("dpkg --listfiles discovery").splitlines()
        assert "/usr/share/man/man1/discovery.1.gz" in files
        assert "/usr/share/zsh/vendor-completions/_discovery" in files
        assert "/usr/share/fish/vendor_completions.d/discovery.fish" in files
        complete = "COMP_WORDS=(discovery upg) COMP_CWORD=1; _discovery_completion discovery; echo $COMPREPLY"
        assert host.output(f". /usr/share/bash-completion/completions/discovery; {complete}") == "upgrade\n"

    def test_every_module_loads_from_bytecode(self, host: Host) -> None:
        """The client's adapters are left out, because they need the libraries of an application."""
        script = (
            "import discovery, importlib, pkgutil, re, re2, siphash24, jwt, kazoo.client, uvloop\n"
            "names = [each.name for each in pkgutil.walk_packages(discovery.__path__, 'discovery.')]\n"
            "[importlib.import_module(name) for name in names if not re.search('adapters.for_|__main__', name)]"
        )
        log = host.output("/opt/discovery/versions/*/bin/python -v - 2>&1", script)
        assert "discovery.integrations.syncs.zookeeper.adapter" in log
        assert re.findall(r"code object from '?(\S+\.py)'?$", log, re.M) == []

    def test_cni_plugin_runs_through_a_link(self, host: Host) -> None:
        host.output("mkdir -p /opt/cni/bin; ln -s /opt/discovery/bin/discovery-cni /opt/cni/bin/")
        answer = host.output("env -i CNI_COMMAND=VERSION /opt/cni/bin/discovery-cni", '{"cniVersion": "1.0.0"}')
        assert "1.0.0" in json.loads(answer)["supportedVersions"]

    def test_copied_command_says_what_to_do(self, host: Host) -> None:
        copy = host.shell("cp /opt/discovery/bin/discovery /root; /root/discovery version")
        assert copy.returncode == 127
        assert "link to discovery instead of copying it" in copy.stderr

    def test_daemon_ignores_the_python_settings_of_its_caller(self, host: Host) -> None:
        host.write("/srv/lib/msgspec.py", "raise SystemExit('the module of the caller')")
        host.write(f"/root/.local/lib/python{PYTHON}/site-packages/usercustomize.py", "raise SystemExit('user site')")
        assert "n1 is ready" in host.output(
            "cd /srv/lib; PYTHONPATH=/srv/lib PYTHONHOME=/srv discovery init --no-systemd"
        )
        assert host.show("ActiveState") == "inactive"
        host.output("kill $(pgrep --exact discovery); while pgrep -f [/]versions/; do sleep 0.1; done")

    def test_removal_keeps_the_files_of_a_daemon_outside_systemd(self, host: Host) -> None:
        host.output(f"discovery init --no-systemd && {REGISTER}")

        assert "These processes still run" in host.output("apt remove --yes discovery")

        host.output("kill -KILL $(pgrep -f [d]iscovery.dns.worker)")
        wait_for([host], "web", [ADDRESS])
        host.output("kill $(pgrep --exact discovery); while pgrep -f [/]versions/; do sleep 0.1; done")
        follow(host, "install.md", "Install the package")

    def test_init_sets_a_copy_of_the_unit_aside(self, host: Host) -> None:
        host.output("cp /usr/lib/systemd/system/discovery.service /etc/systemd/system; systemctl enable discovery")
        assert "n1 is ready" in host.output("discovery init --systemd")
        assert host.show("FragmentPath").endswith("/lib/systemd/system/discovery.service")
        assert host.output("ls /etc/systemd/system/discovery.service.old.1")
        assert host.output("cat /etc/systemd/system/multi-user.target.wants/discovery.service")

    def test_run_passes_its_environment_on(self, host: Host) -> None:
        given = ["PATH=/usr/bin", "PYTHONHOME=/srv", "PYTHONPATH=/srv/lib", "spring.profiles.active=a b"]
        passed = host.output(f"env -i {shlex.join(given)} discovery run env --port 80 -- env").splitlines()
        assert sorted(line for line in passed if not line.startswith("DISCOVERY_")) == given

    def test_oci_hook_registers_a_container(self, host: Host) -> None:
        hooks = json.loads(code_blocks("guides/hooks.md", "Register a bundle", "json")[0])["hooks"]
        container = "systemd-run --unit box --property PrivateNetwork=yes sleep 100000"
        host.output(container)
        annotations = {"discovery.service": "box", "discovery.address": ADDRESS}
        state = {"ociVersion": "1.0.2", "id": "box", "status": "running", "bundle": "/srv", "annotations": annotations}
        state["pid"] = int(host.show("MainPID", "box"))
        host.output(f"env -i {hooks['poststart'][0]['path']} oci-hook", json.dumps(state))
        wait_for([host], "box", [ADDRESS])
        host.output("systemctl stop box")
        wait_for([host], "box", [])

    def test_https_check_trusts_the_certificates_of_the_host(self, host: Host) -> None:
        names = f"-subj /CN=site -addext subjectAltName=IP:{host.address}"
        host.output(f"openssl req -x509 -newkey rsa:2048 -nodes {names} -keyout /srv/site.key -out /srv/site.crt")
        host.output("systemd-run openssl s_server -www -accept 8443 -key /srv/site.key -cert /srv/site.crt")
        check = {"type": "https", "interval": "1s", "failure_threshold": 1}
        body = json.dumps({"address": host.address, "ports": {"https": 8443}, "checks": [check]})
        put = 'curl -fsS --cacert /etc/discovery/ca.pem -H "Authorization: Bearer $(cat /etc/discovery/operator.token)"'
        host.output(
            f"{put} -X PUT -d @- https://localhost:8500/api/v1/namespaces/default/services/site/instances/a", body
        )
        eventually(
            lambda: "certificate" in host.output("discovery instances site").lower(), TIMEOUT_S, "a failed check"
        )

        host.output("cp /srv/site.crt /usr/local/share/ca-certificates; update-ca-certificates")
        host.output("systemctl restart discovery")
        wait_for([host], "site", [host.address])

    def test_uninstalling_leaves_nothing(self, host: Host) -> None:
        host.output("rm /root/discovery /opt/cni/bin/discovery-cni; apt purge --yes discovery")
        host.output("".join(code_blocks("install.md", "Uninstall")[1:]))
        assert host.output("find /etc /opt /usr /var/lib -xdev -name '*discovery*'; getent passwd discovery || :") == ""
