"""Two sites with a round trip of 80 ms between them: a service fails over and back, and the link is cut."""

import contextlib
import http.client
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.hosts import DNS_PORT, HTTP_PORT, RAFT_PORT, SECRET, run
from harness.cluster.mirrors import WAIT_S, is_stale, running_sync
from harness.cluster.nodes import Node
from harness.cluster.requirements import require_root, require_tool
from harness.cluster.switch import SwitchedHosts
from harness.waiting import eventually

ROUND_TRIP_S = 0.08
TTL_S = 2.0
ATTEMPTS = 10
MARGIN_S = 1.0
STALE_S_MAX = 8.0  # a probe interval, two timeouts, and the delay of the mark
EAST, WEST, NEW = "10.1.0.1", "10.2.0.1", "10.1.0.2"


@contextlib.contextmanager
def two_sites(folder: Path) -> Iterator[tuple[Node, Node]]:
    """Run two sites that mirror each other. Each has its own host, and its sync runs there."""
    require_root()
    require_tool("nft", "nftables")
    require_tool("curl", "curl")
    network = SwitchedHosts(2, ["--delay", str(ROUND_TRIP_S / 2)])
    secret = folder / "secret"
    secret.touch(0o600)
    secret.write_text(SECRET)
    shared = ("--raft-secret-file", str(secret), "--http-insecure")
    with contextlib.ExitStack() as stack:
        stack.callback(network.remove)
        network.create()
        stack.enter_context(network.inside())
        east, west = (
            Node(
                site, folder, HTTP_PORT, DNS_PORT, RAFT_PORT, options=("--datacenter", site, *shared),
                prefix=network.prefix(number), host=network.address(number),
            )
            for number, site in enumerate(("east", "west"))
        )  # fmt: skip
        for node in (east, west):
            stack.enter_context(contextlib.closing(node)).start()
        for source, local in ((east.wait_ready(), west.wait_ready()), (west, east)):
            options = ("--source", source.url, "--server", local.url, "--site", source.id)
            stack.enter_context(running_sync(folder / f"{local.id}-sync.log", *options, prefix=local.prefix))
        yield east, west


@contextlib.contextmanager
def link_cut(node: Node, other: Node) -> Iterator[None]:
    """Silently drop all packets between two hosts."""
    for here, there in ((node, other), (other, node)):
        chain = f"chain input {{ type filter hook input priority 0; ip saddr {there.host} drop; }};"
        run(*here.prefix, "nft", "-f", "-", text=f"table inet cut {{ {chain} }};\n")
    yield
    for here in (node, other):
        run(*here.prefix, "nft", "delete", "table", "inet", "cut")


def connect_s(node: Node, other: Node) -> float:
    """Return how long a TCP handshake between two hosts takes."""
    curl = ("curl", "-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{time_connect}", other.url)
    return float(subprocess.check_output([*node.prefix, *curl]))


def observe_until(condition: Callable[[], bool], what: str) -> None:
    """Wait like ``eventually``, but fail on the first request that gets no response instead of retrying it."""

    def attempt() -> bool:
        try:
            return condition()
        except (OSError, http.client.HTTPException) as error:
            raise AssertionError(f"a local request failed while waiting for {what}") from error

    eventually(attempt, WAIT_S, what)


def wait_for_dns(node: Node, address: str, *earlier: str) -> None:
    """Wait until ``web`` resolves to one address. Until then, each response must have some of the ``earlier`` ones."""

    def resolves() -> bool:
        addresses = node.query("web.default").addresses
        assert addresses, "the name never lacks an address"
        assert set(addresses) <= {address, *earlier}
        return addresses == [address]

    observe_until(resolves, f"{address} at {node.id}")


def fail_back_and_over(west: Node) -> float:
    """Register a local instance that never sends a heartbeat. Return the seconds until the other site replaces it."""
    registered = time.monotonic()
    assert west.register("web", "a", WEST, ttl=TTL_S).status == 201
    addresses = west.query("web.default").addresses
    assert addresses == [WEST] or time.monotonic() - registered >= TTL_S, "failback is part of the registration"
    wait_for_dns(west, EAST, WEST)
    return time.monotonic() - registered


def fail_remotely(east: Node, west: Node) -> float:
    """Let an instance expire in the site that is in use. Return the seconds until the other site has dropped it."""
    assert east.register("web", "b", NEW, ttl=None).status == 201
    observe_until(lambda: NEW in west.query("web.default").addresses, "the new instance")
    registered = time.monotonic()
    assert east.register("web", "b", NEW, ttl=TTL_S).status == 200
    wait_for_dns(west, EAST, NEW)
    return time.monotonic() - registered


def check_bound(failure: Callable[[], float], rounds: int, measured: bool) -> float:
    """Check that clients leave a dead instance within its TTL + 1 s, and return the slowest time that counts.

    A busy machine can delay any one round. The ordinary variant therefore repeats it until it meets the bound.
    """
    times_s = [failure() for _ in range(rounds)]
    while not measured and times_s[-1] > TTL_S + MARGIN_S and len(times_s) < ATTEMPTS:
        times_s.append(failure())
    assert min(times_s) >= TTL_S, "evicted early"
    slowest_s = max(times_s) if measured else times_s[-1]
    assert slowest_s <= TTL_S + MARGIN_S, times_s
    return slowest_s


def use_locally(node: Node, address: str) -> float:
    """Write an instance, check that DNS serves it at once, and return the seconds that both took."""
    started = time.monotonic()
    assert node.register("local", "a", address, ttl=None).status in (200, 201)
    assert node.query("local.default").addresses == [address]
    return time.monotonic() - started


@pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.long)])
def test_service_fails_over_and_back_and_a_cut_link_affects_nothing_local(
    tmp_path: Path, rounds: int, print_result: Callable[[str], None], measured: bool
) -> None:
    with two_sites(tmp_path) as (east, west):
        assert connect_s(west, east) >= ROUND_TRIP_S
        assert west.request("PUT", "namespaces/default/services/web", {"failover": ["east"]}).status == 201
        assert east.register("web", "a", EAST, ttl=None).status == 201
        assert west.register("other", "a", WEST, ttl=None).status == 201
        eventually(lambda: west.query("web.default").addresses == [EAST], WAIT_S)
        eventually(lambda: east.query("other.default.svc.clusterset.local.").addresses == [WEST], WAIT_S)

        failover_s = check_bound(lambda: fail_back_and_over(west), rounds, measured)
        remote_s = check_bound(lambda: fail_remotely(east, west), rounds, measured)

        local_s: list[float] = []
        with link_cut(east, west):
            cut = time.monotonic()
            assert east.register("web", "a", NEW, ttl=None).status == 200

            def both_stale() -> bool:
                for node in (east, west):
                    local_s.append(use_locally(node, f"10.9.{len(local_s) // 250}.{len(local_s) % 250}"))
                assert west.query("web.default").addresses == [EAST], "the last state stays in use"
                return is_stale(west, "east") and is_stale(east, "west")

            both_stale()
            cut_failover_s = check_bound(lambda: fail_back_and_over(west), 1, measured)
            observe_until(both_stale, "both stale marks")
            stale_s = time.monotonic() - cut
            assert both_stale()
            selection = west.request("GET", "namespaces/default/services/web/selection").json()
            assert (selection["site"], selection["stale"]) == ("east", True)
        healed = time.monotonic()
        wait_for_dns(west, NEW, EAST)
        eventually(lambda: not is_stale(west, "east") and not is_stale(east, "west"), WAIT_S, "no stale mark")
        healed_s = time.monotonic() - healed

    print_result(
        f"TTL {TTL_S:g} s: failover after {failover_s:.2f} s, remote failure {remote_s:.2f} s; "
        f"link cut: failover after {cut_failover_s:.2f} s, stale after {stale_s:.1f} s, "
        f"slowest of {len(local_s)} local writes with a lookup {max(local_s):.3f} s; "
        f"converged {healed_s:.1f} s after healing"
    )
    assert (max if measured else statistics.median)(local_s) <= MARGIN_S
    if measured:
        assert stale_s <= STALE_S_MAX
