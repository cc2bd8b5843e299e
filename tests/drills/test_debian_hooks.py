"""The examples of docs/guides/hooks.md, unchanged, on a node and an edge that `init` and `join` have set up."""

import json
from collections.abc import Iterator
from functools import partial

import pytest

from harness.cluster.debian_hosts import BUSYBOX, PODMAN, Host, code_blocks, debian_hosts, set_up_cluster
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S = 60
PAGE = "guides/hooks.md"
HOSTS = ["n1", "worker"]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Host]]:
    """Run a node and an edge with the attendant's unit, which has started before they had a profile."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1", "worker"], [PODMAN]) as (node, edge):
        for host in node, edge:
            host.install()
            host.import_busybox("podman")
            host.output(f"cd {host.checkout()}; {code_blocks(PAGE, 'Run it as a service')[0]}")
            host.write("/usr/share/containers/oci/hooks.d/discovery.json", code_blocks(PAGE, "OCI hooks", "json")[0])
        node.output(f"podman run --detach --annotation discovery.service=early {BUSYBOX} sleep 1000")
        set_up_cluster([node], [edge])
        [join] = join_commands(node.output("discovery tokens join --edge --containers"))
        edge.output(join.replace(" --containers", ""))
        yield {"n1": node, "worker": edge}


def addresses(host: Host, service: str) -> list[str]:
    return host.output(f"dig @127.0.0.1 -p 8600 +short {service}.default.svc.cluster.local").split()


def wait_for(hosts: dict[str, Host], service: str, expected: list[str]) -> None:
    for host in hosts.values():
        try:
            eventually(lambda: addresses(host, service) == expected, TIMEOUT_S, f"{service} on {host.name}")  # noqa: B023
        except TimeoutError as error:
            error.add_note("".join(each.log("discovery-attend") for each in hosts.values()))
            raise


def address_of(host: Host, container: str) -> str:
    return host.output(f"podman inspect --format '{{{{.NetworkSettings.IPAddress}}}}' {container}").strip()


def test_container_from_before_the_setup_is_registered(hosts: dict[str, Host]) -> None:
    wait_for(hosts, "early", [address_of(hosts["n1"], "--latest")])


@pytest.mark.parametrize("name", HOSTS)
def test_oci_hook_registers_through_the_profile(hosts: dict[str, Host], name: str) -> None:
    host = hosts[name]
    annotations = "--annotation discovery.service=api --annotation discovery.ttl=4s"
    host.output(f"podman run --detach --name api {annotations} {BUSYBOX} sleep 1000")
    expected = [address_of(host, "api")]
    wait_for({name: host}, "api", expected)  # the other host has the same subnet, and withholds the address

    host.output("systemctl restart discovery-attend")
    throughout(lambda: addresses(host, "api") == expected, 8, "the registration")

    host.output("podman kill api")
    wait_for(hosts, "api", [])
    eventually(lambda: "container_died" in hosts["n1"].output("discovery events --json"), what="the commit")


@pytest.mark.parametrize("name", HOSTS)
def test_container_on_the_host_network_gets_the_address_of_its_host(hosts: dict[str, Host], name: str) -> None:
    host = hosts[name]
    host.output(f"podman run --detach --network host --annotation discovery.service=on-{name} {BUSYBOX} sleep 1000")
    wait_for(hosts, f"on-{name}", [host.address])


@pytest.mark.parametrize("name", HOSTS)
def test_cni_plugin_registers_through_the_profile(hosts: dict[str, Host], name: str) -> None:
    """The test plays the runtime: it calls the plugins of the network in order."""
    host, network = hosts[name], json.loads(code_blocks(PAGE, "CNI", "json")[0])
    bridge, plugin = ({**each, "name": "pods", "cniVersion": "1.0.0"} for each in network["plugins"])
    host.output(f"mkdir -p /opt/cni/bin; {code_blocks(PAGE, 'CNI')[0]}")
    host.output("ip netns add pod; systemd-run --unit pod ip netns exec pod sleep 1000")
    variables = "CNI_CONTAINERID=pod CNI_IFNAME=eth0 CNI_NETNS=/run/netns/pod CNI_PATH=/usr/lib/cni"
    result = json.loads(host.output(f"{variables} CNI_COMMAND=ADD /usr/lib/cni/bridge", json.dumps(bridge)))
    plugin |= {"prevResult": result, "required": True, "wait": "10s"}

    host.output(f"{variables} CNI_COMMAND=ADD /opt/cni/bin/discovery-cni", json.dumps(plugin))
    wait_for({name: host}, "web", [result["ips"][0]["address"].partition("/")[0]])

    host.output(f"{variables} CNI_COMMAND=DEL /opt/cni/bin/discovery-cni", json.dumps(plugin))
    wait_for(hosts, "web", [])


def test_old_address_leaves_the_dns_of_a_cut_edge(hosts: dict[str, Host]) -> None:
    host = hosts["worker"]
    changes = {
        "restarted": "podman kill restarted; podman start restarted",
        "rewired": "podman network disconnect podman rewired; podman network connect podman rewired",
    }
    for name in changes:
        host.output(f"podman run --detach --name {name} --annotation discovery.service={name} {BUSYBOX} sleep 1000")
        eventually(partial(addresses, host, name), TIMEOUT_S, name)

    def are_hidden() -> bool:
        return all(addresses(host, name) in ([], [address_of(host, name)]) for name in changes)

    host.network.isolate(host.number)
    try:
        host.output("\n".join(changes.values()))
        eventually(are_hidden, TIMEOUT_S, "the removal of the old addresses")
        throughout(are_hidden, 20, "the absence of the old addresses")
    finally:
        host.network.heal()
    for name in changes:
        wait_for({"worker": host}, name, [address_of(host, name)])


def test_attendant_follows_a_rotation_of_the_ca(hosts: dict[str, Host]) -> None:
    node = hosts["n1"]
    node.output("discovery certs rotate; systemctl restart discovery")
    node.output(f"podman run --detach --name rotated --annotation discovery.service=rotated {BUSYBOX} sleep 1000")
    wait_for({"n1": node}, "rotated", [address_of(node, "rotated")])


def test_cni_status_checks_the_servers_of_the_profile(hosts: dict[str, Host]) -> None:
    node, status = hosts["n1"], "CNI_COMMAND=STATUS /opt/discovery/bin/discovery-cni"
    plugin = json.dumps({"cniVersion": "1.1.0", "name": "pods", "type": "discovery-cni", "required": True})
    assert node.shell(status, plugin).returncode == 0
    node.output("systemctl stop discovery")
    assert "no server accepts connections" in node.shell(status, plugin).stdout
    node.output("systemctl start discovery")
