"""The README's Compose project, on two Docker hosts that boot, through a redeployment and power losses.

Every change runs this file, so it uses only the package, the README's commands and busybox. A container answers with
its ID. The tests continue one story, in order.
"""

import contextlib
import re
from collections import Counter

import pytest

from harness.cluster.debian_hosts import BUSYBOX, ENGINES, boot_all, code_blocks, debian_hosts
from harness.cluster.requirements import require
from harness.cluster.setup_hosts import join_commands
from harness.dev.tree import ROOT
from harness.waiting import eventually

SECTION = "A Compose project on two hosts"
TIMEOUT_S = 180
CALLS = 30  # all calls miss one of two replicas once in 500 million rounds
FAILED = "failed"


def readme(language="sh"):
    return code_blocks("../README.md", SECTION, language)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """A node and an edge that are set up as the README says, with `web` running on the node."""
    require(any((ROOT / "dist").glob("*.deb")), "the package: make dist")
    with debian_hosts(tmp_path_factory.mktemp("example"), ["first", "second"], [ENGINES], boot=False) as hosts:
        for host in hosts:
            host.mounts["/dist"] = ROOT / "dist"
        boot_all(hosts)
        for host in hosts:
            host.output(f"cd /dist\n{code_blocks('install.md', 'Install the package')[0]}")
            host.import_busybox()
            host.write("/root/compose.yaml", *readme("yaml"))

        first, second = hosts
        init, commands = readme()
        _, join_edge = join_commands(first.output(init))
        second.output(join_edge)
        for host in hosts:
            host.output("discovery setup-engine")
        share, start_web, _ = commands.splitlines()
        first.output(share)
        first.output(start_web)
        yield hosts


def web_of(host):
    return host.output("docker compose ps --quiet web")[:12]


def run_client(host):
    """Run the README's last command, and return the ID that it prints."""
    return host.output(readme()[1].splitlines()[-1]).strip()


def start_web(host, options=""):
    """Run the README's command that starts `web`, and return the ID of the container."""
    host.output(readme()[1].splitlines()[1].replace("up", f"up {options}"))
    return web_of(host)


@contextlib.contextmanager
def caller(host, *, in_project=True):
    """Start a container, and yield a function that runs a script in it."""
    start = "docker compose run --detach --no-deps client" if in_project else f"docker run --detach {BUSYBOX}"
    container = host.output(f"{start} sleep infinity").strip()
    yield lambda script: host.output(f"docker exec --interactive {container} sh", script)
    host.output(f"docker rm --force {container}")


def calls(run, target, count=CALLS):
    """Count the answers to new connections."""
    call = f"timeout 2 wget -qO- http://{target}:8080/hostname || echo {FAILED}"
    return Counter(run(f"for _ in $(seq {count}); do {call}; done").split())


def wait_for(run, target, *ids):
    """Wait until calls reach exactly these containers. Calls may fail meanwhile, but must reach no other."""

    def is_reached():
        results = calls(run, target, 1)
        if FAILED not in results:  # a round of calls that time out would take a minute
            results += calls(run, target)
        assert set(results) <= {*ids, FAILED}
        return set(results) == set(ids)

    eventually(is_reached, TIMEOUT_S, f"{ids} as {target}")


def address_of(run, name):
    """Resolve a name as a caller does that never asks again, such as nginx."""
    progress = run(f"wget -O /dev/null http://{name}:8080/hostname 2>&1")
    [address] = re.findall(r"Connecting to \S+ \(([\d.]+):8080\)", progress)
    return address


def wait_until_healthy(host):
    eventually(lambda: host.output("discovery status"), TIMEOUT_S, "a healthy cluster")


def test_client_on_the_second_host_reaches_web_on_the_first(hosts):
    first, second = hosts

    assert eventually(lambda: run_client(second), TIMEOUT_S, "the first call") == web_of(first)

    assert run_client(second) == web_of(first)
    assert run_client(first) == web_of(first)
    wait_until_healthy(first)


def test_container_outside_the_project_is_refused(hosts):
    first, second = hosts
    with caller(second) as member:
        wait_for(member, "web.shop", web_of(first))
        address = address_of(member, "web.shop")
        assert calls(member, address, 3) == {web_of(first): 3}

    for host in hosts:
        with caller(host, in_project=False) as outsider:
            assert calls(outsider, address, 3) == {FAILED: 3}


def test_address_that_was_resolved_once_follows_a_redeployment(hosts):
    first, second = hosts
    old = web_of(first)
    with caller(first) as near, caller(second) as far:
        for run in (near, far):
            wait_for(run, "web.shop", old)
        cached = [(near, address_of(near, "web.shop")), (far, address_of(far, "web"))]

        new = start_web(first, "--force-recreate --timeout 1")

        assert new != old
        for run, address in cached:
            wait_for(run, address, new)
            wait_for(run, "web", new)


def test_calls_avoid_a_host_without_power_until_it_is_back(hosts):
    first, second = hosts
    first.output("discovery service set shop/web --replicated")
    replica = start_web(second)
    with caller(first) as run:
        wait_for(run, "web.shop", web_of(first), replica)
        address = address_of(run, "web.shop")

        second.crash()

        wait_for(run, address, web_of(first))
        assert calls(run, "web.shop") == {web_of(first): CALLS}

        second.boot()
        eventually(lambda: second.output("docker info"), TIMEOUT_S, "Docker")
        replica = start_web(second)

        wait_for(run, address, web_of(first), replica)
    second.output("docker compose rm --stop --force web")


def test_project_returns_after_a_power_loss_of_the_only_node(hosts):
    first, second = hosts
    with caller(second) as run:
        eventually(lambda: calls(run, "web") == {web_of(first): CALLS}, TIMEOUT_S, "calls of the first host alone")
        address = address_of(run, "web")

        first.crash()
        assert calls(run, address, 1) == {FAILED: 1}
        first.boot()
        eventually(lambda: first.output("docker info"), TIMEOUT_S, "Docker")
        web = start_web(first)

        wait_for(run, address, web)
    assert run_client(second) == web
    wait_until_healthy(first)
