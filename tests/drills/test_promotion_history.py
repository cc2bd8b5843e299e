"""A promotion outlasts a rebuild of the cluster, and works beside a host of the previous release."""

import json

import pytest

from harness.cluster import releases
from harness.cluster.engine_hosts import TIMEOUT_S, docker_on, hosts_with_engines
from harness.cluster.setup_hosts import join_commands, machines
from harness.containers import namespace_projects as projects
from harness.containers.namespace_projects import up, wait_for
from harness.waiting import eventually

pytestmark = pytest.mark.long


def test_edge_brings_back_the_promotion_that_a_rebuild_has_lost(tmp_path):
    with machines(tmp_path, ["n1", "primary", "standby", "rebuilt"]) as (n1, primary, standby, rebuilt):
        _, join_edge = join_commands(n1.output("discovery init"))
        for edge in (primary, standby):
            edge.output(join_edge)
            n1.output(f"discovery register db --id {edge.name} --address {edge.address} --host {edge.name} --ttl none")
        n1.output("discovery service promote db --host primary")
        n1.output(f"discovery snapshot save {tmp_path}/backup && discovery certs save {tmp_path}/saved.pem")
        n1.output("discovery service promote db --host standby")
        eventually(lambda: active_host(standby) == "standby", TIMEOUT_S, "the promotion at the edge")
        for lost in (n1, primary):
            lost.network.unplug(lost.number)
            lost.power_off()

        rebuilt.output(f"ip address add {n1.address}/24 dev eth0")
        rebuilt.output(f"discovery init --restore {tmp_path}/backup --ca {tmp_path}/saved.pem --address {n1.address}")
        standby.output("ip neighbor flush all")

        eventually(lambda: active_host(rebuilt) == "standby", TIMEOUT_S, "the promotion in the new cluster")


def active_host(machine):
    return json.loads(machine.output("discovery service show db --json"))["active_host"]


def test_host_of_the_previous_release_follows_a_promotion_and_needs_no_report(tmp_path):
    with hosts_with_engines(tmp_path, {name: docker_on(1) for name in ("n1", "new", "old")}) as hosts:
        n1, new, old = hosts
        old.machine.install(releases.source_of(releases.PREVIOUS))
        projects.set_up(n1, edges=[new, old])
        assert releases.PREVIOUS in old.run("discovery --version")
        callers = [up(host, "web.shop", replicated="true") for host in hosts]
        for host in hosts:
            up(host, "db.shop")

        for host in (n1, new, old, n1):
            command = f"discovery service promote db.shop --host {host.machine.name}"
            eventually(lambda: n1.run(command), TIMEOUT_S, "the promotion")  # noqa: B023
            for caller in callers:
                wait_for(caller, "db.shop", host)
