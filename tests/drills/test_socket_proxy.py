"""A local Docker behind HAProxy, and the settings that the container process takes only from root's file."""

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, docker_on, hosts_with_engines
from harness.cluster.hosts import in_namespace
from harness.containers import namespace_projects
from harness.waiting import eventually

pytestmark = pytest.mark.system
PROXIES = """
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
listen whole
    bind 127.0.0.1:2375
    server engine unix@/run/docker.sock
listen without_networks
    bind 127.0.0.1:2376
    http-request deny if { path_sub /networks }
    server engine unix@/run/docker.sock
"""


def start(host, service):
    script = f"echo {service} >/www/index.html; exec httpd -f -p 80 -h /www"
    labels = {"discovery.service": service}
    settings = {"Dns": [host.machine.address]}
    return host.engine.run(service, "sh", "-c", script, labels=labels, host=settings, ExposedPorts={"80/tcp": {}})


def address_of(host, service):
    with in_namespace(host.machine.network.names[0]):  # a stranger would get the address on the bridge
        return eventually(lambda: host.resolve(f"{service}.default"), TIMEOUT_S, f"an address of {service}")[0]


def test_engine_behind_a_proxy_gets_the_network_or_a_question(tmp_path, require_tool):
    haproxy = require_tool("haproxy", "haproxy")
    with hosts_with_engines(tmp_path, {"n1": docker_on(1)}) as (host,):
        (host.machine.folder / "home/haproxy.cfg").write_text(PROXIES)
        host.run(f"{haproxy} -D -f haproxy.cfg")

        in_doubt = host.machine.shell("discovery init --containers=tcp://127.0.0.1:2376")
        assert "add --container-network" in in_doubt.stderr
        assert "add --no-container-network" in in_doubt.stderr
        assert not (host.machine.folder / "etc/discovery").exists()

        host.set_up("discovery init --containers=tcp://127.0.0.1:2375")
        caller, first = start(host, "caller"), start(host, "first")
        cached, bridge_address = address_of(host, "first"), first.address()
        assert cached != bridge_address
        eventually(lambda: namespace_projects.call(caller, cached) == "first", TIMEOUT_S, "the first call")
        first.remove()
        heir = start(host, "heir")
        assert heir.address() == bridge_address
        eventually(lambda: namespace_projects.call(caller, address_of(host, "heir")) == "heir", TIMEOUT_S, "the heir")
        assert namespace_projects.call(caller, cached) == namespace_projects.FAILED


def test_container_process_follows_the_file_and_not_the_flags_of_the_daemon(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1)}) as (host,):
        host.set_up("discovery init --container-network")
        host.output = host.output.replace(" serve ", " serve --containers-engine=unix:///run/other.sock ")
        host.stop_and_start()

        def reports_the_difference():
            return "containers.engines differs" in host.machine.shell("discovery status").stdout

        eventually(reports_the_difference, TIMEOUT_S, "the problem")
        start(host, "web")
        assert address_of(host, "web")
