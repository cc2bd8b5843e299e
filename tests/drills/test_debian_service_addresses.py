"""Service addresses on three hosts that boot, with Docker and Podman, and with nginx, HAProxy, Java, gRPC and UDP."""

import contextlib
import functools
import ipaddress
from collections import Counter

import pytest

from discovery.base import limits
from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S
from harness.containers import callers
from harness.containers.callers import EVENTS, PROBE, WITH_ADDRESS, WITHOUT_ADDRESS, Callers, failed_calls, now_ms
from harness.containers.workloads import ERROR, MUSL, NGINX, call, start, steady_calls
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SCALING_FAILURES_MAX = 10  # of 1,000 calls
OUTAGE_S = 120
DEPLOYMENTS = 4
PATIENT_CALLS = 20
SPLIT_CALLS = 1000
CANARY_CALLS = range(60, 141)  # four standard deviations


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with callers.stage(tmp_path_factory.mktemp("services")) as stage:
        yield stage


@pytest.fixture
def stage(cluster):
    cluster.reset()
    return cluster


@pytest.fixture(scope="module")
def calls_during(cluster):
    """Return the calls of both sides during an event. Each event happens only once."""
    return functools.cache(cluster.run)


def errors_by_caller(side):
    return {caller: Counter(calls.errors) for caller, calls in side.items() if calls.errors}


@pytest.mark.parametrize("event", EVENTS)
def test_callers_recover_and_fail_a_tenth_of_the_calls(calls_during, event):
    sides = calls_during(event)

    ours, theirs = sides[WITH_ADDRESS], sides[WITHOUT_ADDRESS]
    print(f"\n{event}:", ", ".join(f"{caller} {ours[caller]}/{theirs[caller]}" for caller in ours))
    assert [caller for caller, calls in ours.items() if not calls.has_recovered] == [], errors_by_caller(ours)
    # Callers without a service address never use the added replicas, so a tenth of their failures is zero.
    failures_max = SCALING_FAILURES_MAX if event == "Scaling" else failed_calls(theirs) / 10
    assert failed_calls(ours) <= failures_max, errors_by_caller(ours)


def test_all_events_together_fail_a_tenth_of_the_calls(calls_during):
    ours = sum(failed_calls(calls_during(event)[WITH_ADDRESS]) for event in EVENTS)
    theirs = sum(failed_calls(calls_during(event)[WITHOUT_ADDRESS]) for event in EVENTS)

    assert ours <= theirs / 10


@pytest.mark.parametrize(
    "check",
    [
        pytest.param("--health-cmd 'wget -qO- 127.0.0.1' --health-interval 1s", id="HEALTHCHECK"),
        pytest.param("--label discovery.check.http=80/ --label discovery.check.interval=1s", id="label"),
    ],
)
def test_overlapping_deployment_on_docker_fails_no_new_connection(stage, check):
    options = f"{check} --env STARTUP=2s --env LINGER=2s"
    replicas = [stage.start_replica(stage.docker_host, ["shop"], options)]
    for host in stage.hosts:
        address = stage.wait_for_address("shop", host)
        stage.wait_for_answers(address, replicas, host)

    with contextlib.ExitStack() as stack:
        counters = [stack.enter_context(steady_calls(host, address, pause_ms=20)) for host in stage.hosts]
        for host in (stage.docker_host, stage.caller_host) * (DEPLOYMENTS // 2):
            replicas.append(stage.start_replica(host, ["shop"], options))
            stage.wait_for_answers(address, replicas[-2:])
            replicas[-2].remove()

    results = sum(counters, Counter())
    print(f"\ncalls during the deployments: {dict(results)}")
    assert set(results) == {replica.name for replica in replicas}


@pytest.mark.parametrize("engine", ["docker", "podman"])
def test_frozen_replica_gets_no_new_calls_and_keeps_its_connections(stage, engine):
    host = {"docker": stage.docker_host, "podman": stage.podman_host}[engine]
    caller = stage.caller_host
    frozen = stage.start_replica(host)
    other = stage.start_replica(stage.docker_host)
    address = stage.wait_for_address(WITH_ADDRESS)
    stage.wait_for_answers(address, [frozen, other])
    pid = host.output(f"{engine} inspect --format '{{{{.State.Pid}}}}' {frozen.name}").strip()
    patient_calls = f"for n in $(seq {PATIENT_CALLS}); do wget -qO /tmp/{engine}-$n http://{address}/ & done; wait"

    host.output(f"kill -STOP {pid}")
    caller.output(f"{caller.engine} exec --detach {PROBE} sh -c '{patient_calls}'")
    eventually(lambda: '"queue"' in caller.output(f"discovery instances {WITH_ADDRESS} --json"), TIMEOUT_S, "the mark")
    stage.wait_for_answers(address, [other])
    stage.wait_for_answers(WITHOUT_ADDRESS, [other])

    host.output("systemctl restart discovery")
    throughout(lambda: set(call(caller, PROBE, address, count=10)) == {other.name}, 15, "calls after a restart")

    host.output(f"kill -CONT {pid}")
    stage.wait_for_answers(address, [frozen, other])

    def answers():
        return caller.output(f"{caller.engine} exec {PROBE} sh -c 'grep -h . /tmp/{engine}-*'").split()

    eventually(lambda: len(answers()) == PATIENT_CALLS, TIMEOUT_S, "the calls that waited")
    assert set(answers()) == {frozen.name, other.name}


@pytest.mark.parametrize("role", ["caller", "provider"])
def test_stopped_daemon_fails_no_call(stage, role):
    host = {"caller": stage.caller_host, "provider": stage.docker_host}[role]
    replica = stage.start_replica(stage.docker_host)
    stage.wait_for_answers(stage.wait_for_address(WITH_ADDRESS), [replica])
    container = Callers(stage.caller_host, WITH_ADDRESS, replica.name)
    container.wait_until_calling()
    start_ms = now_ms()

    host.output("systemctl stop discovery")
    throughout(lambda: host.running, OUTAGE_S, "the outage")
    assert host.shell("systemctl is-active discovery").stdout == "inactive\n"
    host.output("systemctl start discovery")
    eventually(lambda: host.output("discovery status"), TIMEOUT_S, "a healthy cluster")
    stage.wait_for_answers(WITHOUT_ADDRESS, [replica])

    side = container.calls(start_ms, (now_ms() - start_ms) // 1000 + LEASE_TTL_S)
    assert errors_by_caller(side) == {}
    assert all(calls.identities == {replica.name} for calls in side.values())


def test_split_divides_the_connections(stage):
    stable = stage.start_replica(stage.docker_host, ["canary"], "--label discovery.tags=v1")
    canary = stage.start_replica(stage.podman_host, ["canary"], "--label discovery.tags=v2")
    address = stage.wait_for_address("canary")

    stage.caller_host.output("discovery service split canary v1=90 v2=10")

    for host in stage.hosts:
        stage.wait_for_answers(address, [stable, canary], host)
        eventually(lambda: call(host, PROBE, address, count=100)[stable.name] > 80, TIMEOUT_S, "the split")  # noqa: B023
        results = call(host, PROBE, address, count=SPLIT_CALLS)
        assert set(results) == {stable.name, canary.name}
        assert results[canary.name] in CANARY_CALLS


def test_standby_gets_calls_only_while_the_primary_is_gone(stage):
    stage.caller_host.output("discovery service set db --use-priority")
    standby = stage.start_replica(stage.caller_host, ["db"], "--label discovery.priority=1")
    address = stage.wait_for_address("db")
    stage.wait_for_answers(address, [standby])

    primary = stage.start_replica(stage.podman_host, ["db"])
    stage.wait_for_answers(address, [primary])
    assert call(stage.caller_host, PROBE, address, count=100) == {primary.name: 100}

    primary.kill()
    stage.wait_for_answers(address, [standby])


def test_prefer_keeps_calls_on_their_host(stage):
    on_docker = stage.start_replica(stage.docker_host, ["cache"])
    on_podman = stage.start_replica(stage.podman_host, ["cache"])
    address = stage.wait_for_address("cache")

    stage.caller_host.output("discovery service set cache --prefer host")

    for replica in (on_docker, on_podman):
        stage.wait_for_answers(address, [replica], replica.host)
        assert call(replica.host, PROBE, address, count=100) == {replica.name: 100}
    stage.wait_for_answers(address, [on_docker, on_podman])
    on_podman.kill()
    stage.wait_for_answers(address, [on_docker], on_podman.host)


@pytest.mark.parametrize("ending", ["power_off", "crash"])
def test_nginx_gets_the_service_address_after_its_host_reboots(stage, ending):
    host = stage.caller_host
    old = stage.start_replica(stage.docker_host)
    stage.wait_for_address(WITH_ADDRESS)
    host.write("/root/front.conf", f"server {{ location / {{ proxy_pass http://{WITH_ADDRESS}; }} }}\n")
    configuration = "--volume /root/front.conf:/etc/nginx/conf.d/default.conf"
    start(host, "front", f"--restart always --publish 8080:80 {configuration}", image=NGINX)

    def wait_for_front(replica):
        def is_answered():
            return call(host, None, host.address, port=8080, count=5) == {replica.name: 5}

        eventually(is_answered, TIMEOUT_S, f"{replica.name} behind nginx")

    wait_for_front(old)
    getattr(host, ending)()
    host.boot()
    wait_for_front(old)

    # With the address of the old replica, nginx would never find the new one.
    new = stage.start_replica(stage.podman_host)
    old.remove()
    wait_for_front(new)


def test_no_call_reaches_another_service_after_a_block_is_reused(stage):
    """The cluster learns that `orders` is gone. It cannot learn that of `invoices`, because two daemons are stopped.

    This test comes last, because removing its containers would take minutes.
    """
    provider, hosts = stage.podman_host, stage.hosts
    replicas = {service: stage.start_replica(provider, [service]) for service in ("orders", "invoices")}
    addresses = {service: stage.wait_for_address(service) for service in replicas}
    for host in hosts:
        for service, replica in replicas.items():
            stage.wait_for_answers(addresses[service], [replica], host)
    cached = [address for service in replicas for address in stage.cluster_addresses(service)]
    block = ipaddress.ip_network(f"{cached[0]}/24", strict=False)

    def answers_of_billing():
        script = f"for address in {' '.join(map(str, list(block.hosts())[1:]))}; do identity udp $address 80 1 0 & done"
        return stage.caller_host.output(f"{script}; wait").splitlines().count("billing")

    with contextlib.ExitStack() as stack:
        counters = {service: [] for service in replicas}
        for host in hosts:
            for service, address in addresses.items():
                for protocol in ("http", "udp"):
                    calls = steady_calls(host, address, "--label discovery.overlay=false", protocol=protocol)
                    counters[service].append(stack.enter_context(calls))
        replicas["orders"].remove()
        provider.output(f"systemctl stop discovery; podman rm --force {PROBE}")
        replicas["invoices"].remove()
        throughout(lambda: provider.running, 2 * LEASE_TTL_S, "the expiry of the lease")
        stage.caller_host.output("systemctl stop discovery")

        # The containers that find no free address take the others as soon as their quarantine ends.
        for _ in range(limits.OVERLAY_CONTAINERS_MAX):
            provider.output(f"podman run --detach --env IDENTITY=billing --label discovery.service=billing {MUSL}")
        timeout_s = limits.OVERLAY_QUARANTINE_S + TIMEOUT_S
        for address in cached:
            eventually(lambda: "billing" in call(stage.caller_host, None, address), timeout_s, f"a reuse of {address}")  # noqa: B023
        eventually(lambda: answers_of_billing() == limits.OVERLAY_CONTAINERS_MAX, TIMEOUT_S, "the reuse of the block")

        for host in (provider, stage.caller_host):
            host.output("systemctl start discovery")
        heir = stage.start_replica(stage.docker_host, list(replicas))
        for address in addresses.values():
            stage.wait_for_answers(address, [heir])

    for service, replica in replicas.items():
        results = sum(counters[service], Counter())
        print(f"\ncalls to {service}: {dict(results)}")
        assert {result for result in results if not result.startswith(ERROR)} == {replica.name, heir.name}
