"""Replicas that take a while to listen, and jobs that never do, on hosts that boot."""

import pytest

from discovery.containers.network.model.ledger import SILENT_SPARED
from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import ENGINES
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import PORT, cluster_addresses, project, stand_in
from harness.containers.workloads import MUSL
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

REPLICAS = 50


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """A node and an edge. The tracker sees the sockets of containers only in the PID namespace of their engine."""
    with packaged_hosts(tmp_path_factory.mktemp("listeners"), {"n1": [ENGINES], "n2": [ENGINES]}) as (n1, n2):
        _, join_edge = set_up_container_network(n1)
        run_setup(n2, join_edge)
        yield n1, n2


def test_fifty_replicas_that_listen_after_up_to_five_seconds_all_get_calls(hosts):
    """Each is one of ten replicas, because a service's only instance would get the calls even without a listener."""
    n1, n2 = hosts
    servers = {}
    for seconds in range(REPLICAS // 10):
        hundredths = "$$(printf %02d $$((0x$$(hostname | tail -c 3) % 100)))"  # from the container's ID
        script = f"sleep {seconds}.{hundredths}; exec identity serve $$(hostname) {PORT}"
        servers[f"web{seconds}"] = {"image": MUSL, "command": ["sh", "-c", script], "scale": 10, "init": True}

    with project("shop", {"client": stand_in(), **servers}) as shop:
        shop.up(n1, "client")
        shop.up(n2, *servers)
        started = set(n2.output("docker ps --quiet").split())
        assert len(started) == REPLICAS
        client = shop.container(n1, "client")
        reached = set()

        def are_all_reached():
            for service in servers:
                reached.update(client.call(f"{service}.shop", count=100))
            if missed := started - reached:
                raise OSError(f"no call has reached {sorted(missed)}")
            return True

        eventually(are_all_reached, TIMEOUT_S, "a call to each replica")


def test_jobs_reuse_their_addresses_but_not_that_of_a_server(hosts):
    n1, _ = hosts
    job = {"image": MUSL, "command": "sleep 9999", "init": True}
    jobs = {f"job{number}": job for number in range(SILENT_SPARED + 3)}
    with project("batch", {"queue": stand_in(), **jobs}) as batch:

        def run(service):
            batch.up(n1, service)
            [address] = cluster_addresses(n1, service, "batch")
            if service == "queue":
                eventually(lambda: f"{PORT}/tcp" in n1.output("discovery instances queue -n batch --json"), TIMEOUT_S)
            batch.compose(n1, f"stop --timeout 1 {service}")
            return address

        of_server = run("queue")
        of_jobs = list(map(run, jobs))

    assert len(set(of_jobs)) < len(jobs)
    assert of_server not in of_jobs
