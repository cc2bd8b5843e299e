"""The shapes of ten public Compose projects behave on two hosts as they do on one host that has only Docker."""

import itertools
from typing import NamedTuple

import pytest

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import REFUSED, answers, cluster_addresses, project, stand_in
from harness.containers.shapes import PROXY_NETWORK, SHAPES
from harness.containers.workloads import ERROR
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

LAYERS = {"n1": [DOCKER_28], "n2": [ENGINES], "alone": [DOCKER_28]}
FAILS = "fails"


class Call(NamedTuple):
    caller: str
    target: str
    name: str
    port: int
    protocol: str


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """A node, an edge, and a host outside the cluster."""
    with packaged_hosts(tmp_path_factory.mktemp("shapes"), LAYERS) as (n1, n2, alone):
        _, join_edge = set_up_container_network(n1)
        run_setup(n2, join_edge)
        for host in (n1, n2, alone):
            host.output(f"docker network create {PROXY_NETWORK}")
        yield n1, n2, alone


def project_of(shape):
    return project(shape.name, shape.compose_services(), networks=shape.compose_networks())


def calls_of(shape):
    """Return the calls from every service to every name and port of the others."""
    return [
        Call(caller, target, name, port, protocol)
        for caller, target in itertools.permutations(shape.services, 2)
        for name in shape.names_of(target)
        for port in shape.services[target].listens
        for protocol in ("http", "udp")
    ]


def outcomes(running, places, calls):
    """Make the calls, and return for each the service that has answered, as ``SERVICE.PROJECT``, or ``FAILS``."""
    found = {}
    for caller, group in itertools.groupby(calls, lambda call: call.caller):
        own = list(group)
        commands = (f"identity {call.protocol} {call.name} {call.port} 1 0" for call in own)
        script = "".join(f'echo "{number} $({command})" & ' for number, command in enumerate(commands))
        for line in running.container(places[caller], caller).output(f"{script}wait").splitlines():
            number, result = line.split(" ", 1)
            found[own[int(number)]] = FAILS if result.startswith(ERROR) else result.partition("@")[0]
    return found


def wait_for_outcomes(running, places, expected):
    """Wait until the calls that should work do, and then check that the others fail."""
    working = [call for call, outcome in expected.items() if outcome != FAILS]

    def is_working():
        if failed := [call for call, outcome in outcomes(running, places, working).items() if outcome == FAILS]:
            raise OSError(failed)
        return True

    eventually(is_working, TIMEOUT_S, "the calls that work on one host")
    found = outcomes(running, places, list(expected))
    assert {call: found[call] for call in expected if found[call] != expected[call]} == {}


def split(running, shape, first, second):
    places = {service: second if service in shape.moved else first for service in shape.services}
    for host in (first, second):
        running.up(host, *(service for service in places if places[service] is host))
    return places


@pytest.mark.parametrize("repository", SHAPES)
def test_split_project_has_the_calls_of_one_host(hosts, repository):
    n1, n2, alone = hosts
    shape = SHAPES[repository]
    with project_of(shape) as running:
        running.up(alone)
        expected = outcomes(running, dict.fromkeys(shape.services, alone), calls_of(shape))
        for call, outcome in expected.items():
            is_connected = set(shape.services[call.caller].networks) & set(shape.services[call.target].networks)
            assert outcome == (f"{call.target}.{shape.name}" if is_connected else FAILS)

        places = split(running, shape, n1, n2)

        for call, outcome in list(expected.items()):
            if shape.is_only_internal(call.caller) or shape.is_only_internal(call.target):
                if places[call.caller] is not places[call.target]:
                    expected[call] = FAILS
            elif outcome != FAILS or not shape.services[call.target].ports:  # anyone may call a published port
                expected[call._replace(name=f"{call.target}.{shape.name}")] = outcome
        wait_for_outcomes(running, places, dict(sorted(expected.items())))
        blocked = list(expected.values()).count(FAILS)
        print(f"\n{repository}: {len(expected) - blocked} calls work, and {blocked} fail")


def test_shared_proxy_network_grants_nothing_across_hosts_until_the_project_is_opened(hosts):
    n1, n2, _ = hosts
    shape = SHAPES["fastapi/full-stack-fastapi-template"]
    traefik = {"traefik": stand_in(80, networks=[PROXY_NETWORK], ports=["80:80"])}
    networks = {PROXY_NETWORK: {"external": True}}
    with project_of(shape) as running, project("traefik", traefik, networks=networks) as proxies:
        split(running, shape, n1, n2)
        proxies.up(n1)
        proxy = proxies.container(n1, "traefik")
        running.container(n1, "backend").wait_for("frontend", "frontend.full-stack@n2", port=80)
        [db_address] = cluster_addresses(n1, "db", shape.name)

        assert proxy.call("backend", 8000) == {"backend.full-stack@n1": 1}  # Docker connects these two
        assert answers(proxy.call("frontend", 80)) == set()
        assert proxy.call("frontend.full-stack", 80) == {REFUSED: 1}

        n1.output("discovery overlay open frontend.full-stack --to traefik")

        proxy.wait_for("frontend.full-stack", "frontend.full-stack@n2", port=80)
        assert proxy.call("db.full-stack", 5432) == {REFUSED: 1}
        assert proxy.call(db_address, 5432) == {REFUSED: 1}
