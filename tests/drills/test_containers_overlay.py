"""Calls by name between the containers of a node and an edge that ``init`` and ``join`` have given the overlay."""

from __future__ import annotations

import json

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, docker_on, hosts_with_engines
from harness.cluster.hosts import in_namespace
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually

pytestmark = pytest.mark.system


def start(host, service):
    """Start a container that answers with the name of its service."""
    script = f"echo {service} >/www/index.html; exec httpd -f -p 80 -h /www"
    settings = {"Dns": [host.machine.address], "DnsSearch": ["default.svc.cluster.local"]}
    labels = {"discovery.service": service}
    return host.engine.run(service, "sh", "-c", script, labels=labels, host=settings, ExposedPorts={"80/tcp": {}})


def call(container, name):
    return container.execute("sh", "-c", f"busybox timeout 20 wget -qO- http://{name}/ 2>&1 || true").strip()


def call_once_registered(host, container, name):
    eventually(lambda: host.resolve(f"{name}.default"), TIMEOUT_S, f"an address of {name}")
    return call(container, name)


def test_call_by_name_reaches_the_container_on_the_other_host(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        _, join_edge = join_commands(n1.set_up("discovery init --containers --overlay"))
        worker.set_up(join_edge)
        web, billing = start(n1, "web"), start(worker, "billing")
        assert web.address() == billing.address()

        assert call_once_registered(worker, billing, "web") == "web"
        assert call_once_registered(n1, web, "billing") == "billing"
        assert call(web, "web") == "web"
        events = json.loads(n1.run("discovery events web --json"))["events"]
        assert [event["kind"] for event in events] == ["registered"]

        with in_namespace(worker.machine.network.names[1]):
            [cached] = worker.resolve("web.default")
        web.remove()
        heir = start(n1, "heir")
        assert heir.address() == billing.address()
        assert call_once_registered(worker, billing, "heir") == "heir"
        assert "Connection refused" in call(billing, cached)
