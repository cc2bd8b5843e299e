"""The package of ``make dist`` with the oldest supported engines: Debian 12's Docker 20.10 and Podman 4.3."""

import contextlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from discovery.cli.setup.name_servers import PODMAN_FILE
from harness.cluster.container_site import TIMEOUT_S, Site
from harness.cluster.debian_hosts import BUSYBOX, PLAIN_BOOKWORM, Host, code_blocks
from harness.cluster.setup_hosts import join_commands
from harness.containers import harmless
from harness.containers.platform import packaged_hosts
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

PODMAN_BOOKWORM = ("podman-bookworm", "bookworm")
RESTARTS = 20
SERVE = f"{BUSYBOX} httpd -f -p 8080 -h /etc"


@contextlib.contextmanager
def installed(folder: Path, names: Sequence[str], system: tuple[str, str]) -> Iterator[list[Host]]:
    """Boot hosts, and give them the package and the image ``BUSYBOX``."""
    with packaged_hosts(folder, dict.fromkeys(names, ()), system=system) as hosts:
        for host in hosts:
            host.import_busybox(host.engine)
        yield hosts


def test_example_of_the_readme_with_docker_20_10(tmp_path):
    init, _ = code_blocks("../README.md", "A Compose project on two hosts")
    _, serve, request = code_blocks("guides/containers.md", "Call a container on another host")
    with installed(tmp_path, ["first", "second"], PLAIN_BOOKWORM) as hosts:
        first, second = hosts
        site = Site("docker", hosts)
        assert first.output("docker version --format '{{.Server.Version}}'").startswith("20.10.")

        printed = first.output(init)
        _, join_edge = join_commands(printed)
        site.apply_engine_setting(second, second.output(join_edge))
        site.apply_engine_setting(first, printed)
        second.output(f"docker run --detach {SERVE}")  # it has the bridge address that `hello` gets on the other host
        container = first.output(serve)

        hostname = eventually(lambda: second.output(request), TIMEOUT_S, "an answer")
        assert hostname.strip() == container[:12]
        site.wait_until_healthy()


def test_restarts_of_the_daemon_add_no_mount_with_docker_20_10(tmp_path):
    with installed(tmp_path, ["n1"], PLAIN_BOOKWORM) as (host,):
        host.write("/etc/docker/daemon.json", '{"debug": true}')  # logs each request
        host.restart("docker")
        # The tracker's advice about its name server shows when the tracker has examined the container.
        host.output(f"docker run --detach --name exporter --dns 192.0.2.1 --volume /:/host:ro,rslave {SERVE}")
        pid = host.output("docker inspect --format '{{.State.Pid}}' exporter").strip()
        cursor = host.output("journalctl --lines 0 --show-cursor --quiet").split()[-1]

        def count_mounts() -> dict[str, int]:
            count = "wc -l </proc/{}/mountinfo"
            return {"host": int(host.output(count.format(1))), "container": int(host.output(count.format(pid)))}

        def wait_for_examination() -> None:
            eventually(lambda: "services: exporter" in host.output("discovery status"), TIMEOUT_S, "the advice")

        before = count_mounts()
        host.output("discovery init --systemd --container-network")
        wait_for_examination()
        assert count_mounts() == before

        for _ in range(RESTARTS):
            host.output("systemctl restart discovery")
            wait_for_examination()
            assert count_mounts() == before

        host.shell("discovery explain exporter")
        log = host.output(f"journalctl --unit docker --output cat --after-cursor '{cursor}'")
        requests = re.findall(r'msg="Calling (\S+ \S+)"', log)
        print(f"\nmounts before and after {RESTARTS} restarts: {before}; requests: {len(requests)}")
        assert len(requests) > RESTARTS
        assert harmless.others(requests) == []


def test_podman_4_3_keeps_the_names_of_a_network(tmp_path):
    def call(name: str, options: str) -> str:
        """Return the host name of the container that answers."""
        return host.output(f"podman run --rm {options} {BUSYBOX} wget -qO- http://{name}:8080/hostname").strip()

    with installed(tmp_path, ["n1"], PODMAN_BOOKWORM) as (host,):
        # To filter a cgroup's devices, this crun raises RLIMIT_MEMLOCK, which a test host may not do.
        host.write("/etc/containers/containers.conf.d/cgroups.conf", '[containers]\ncgroups = "disabled"\n')
        printed = host.output("discovery init --systemd --container-network")
        assert "dns_servers" not in printed
        assert "Podman 4.3.1 has no setting for all containers" in printed
        assert "cannot resolve the names of its own network" in printed
        [options] = re.findall(r"(?m)^  (--dns=.*)$", printed)
        [resolver_commands] = re.findall(r"(?m)^To resolve .*:\n((?:  .+\n)+)", printed)
        host.output(resolver_commands)

        host.output("podman network create shop")
        host.output(f"podman run --detach --name db --hostname db --network shop {SERVE}")
        labels = "--label discovery.service=web --label discovery.port=8080"
        host.output(f"podman run --detach --hostname web-0 {labels} {options} {SERVE}")
        assert call("db", "--network shop") == "db"
        assert eventually(lambda: call("web", options), TIMEOUT_S, "the service") == "web-0"
        assert call("web", f"--network shop {options}") == "web-0"
        assert call("web", "--network shop") == "web-0"  # the network's resolver forwards to that of the host
        assert "name server" not in host.output("discovery status")

        setting_of_0_10_0 = f'[containers]\ndns_servers = ["{host.address}"]\n'
        host.write(str(PODMAN_FILE), setting_of_0_10_0)
        with pytest.raises(OSError, match="bad address"):
            call("db", "--network shop")
        status = host.shell("discovery status")
        assert status.returncode == 1
        assert f"has dns_servers in {PODMAN_FILE}" in status.stdout
        assert "remove dns_servers" in status.stdout

        host.output(f"sed -i /dns_servers/d {PODMAN_FILE}")
        assert call("db", "--network shop") == "db"
        host.output("discovery status")


def test_status_leaves_an_unused_podman_untouched(tmp_path):
    with installed(tmp_path, ["n1"], PODMAN_BOOKWORM) as (host,):
        host.output("systemctl disable podman.service podman.socket podman-restart podman-auto-update")
        host.reboot()
        host.output("rm -rf /var/lib/containers/*; discovery init --systemd")

        host.output("discovery status")

        assert host.output("ls /var/lib/containers") == ""
