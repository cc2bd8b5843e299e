"""Two sites with a round trip of 80 ms between them: a service fails over and back, and the link is cut."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.hosts import DNS_PORT, HTTP_PORT, RAFT_PORT, SECRET, run
from harness.cluster.mirrors import WAIT_S, is_stale, running_sync, wait_for_mirror
from harness.cluster.nodes import Node, eventually
from harness.cluster.requirements import require_root, require_tool
from harness.cluster.switch import SwitchedHosts

ROUND_TRIP_S = 0.08
TTL_S = 3.0
MARGIN_S = 1.0
STALE_S_MAX = 8.0  # a probe interval, two timeouts, and the delay of the mark
EAST, WEST, NEW = "10.1.0.1", "10.2.0.1", "10.1.0.2"


@contextlib.contextmanager
def two_sites(folder: Path) -> Iterator[tuple[Node, Node]]:
    """Run two sites that mirror each other. Each has its own host, and its sync runs there."""
    require_root()
    require_tool("nft", "nftables")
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


def wait_for_dns(node: Node, address: str) -> set[str]:
    """Wait until ``web`` resolves to one address, and return the response codes and addresses that came before."""
    earlier: set[str] = set()

    def resolves() -> bool:
        response = node.query("web.default")
        earlier.update(response.addresses or [response.rcode])
        return response.addresses == [address]

    eventually(resolves, WAIT_S, f"{address} at {node.id}")
    return earlier - {address}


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
        assert west.request("PUT", "namespaces/default/services/web", {"failover": ["east"]}).status == 201
        assert east.register("web", "a", EAST, ttl=None).status == 201
        wait_for_mirror(west, "default@east", {"a": EAST})

        failover_s, failback_s = [], []
        for _ in range(rounds):
            wait_for_dns(west, EAST)
            registered = time.monotonic()
            assert west.register("web", "a", WEST, ttl=TTL_S).status == 201  # it never sends a heartbeat
            assert west.query("web.default").addresses == [WEST], "failback is part of the registration"
            failback_s.append(time.monotonic() - registered)
            assert wait_for_dns(west, EAST) <= {WEST}, "the name never lacks an address"
            failover_s.append(time.monotonic() - registered)
        assert min(failover_s) >= TTL_S

        # A failure in the other site has to cross the link.
        registered = time.monotonic()
        assert east.register("web", "a", EAST, ttl=TTL_S).status == 200
        assert east.register("web", "b", NEW, ttl=None).status == 201
        wait_for_dns(west, NEW)
        remote_s = time.monotonic() - registered

        assert west.register("other", "a", WEST, ttl=None).status == 201
        eventually(lambda: east.query("other.default.svc.clusterset.local.").addresses == [WEST], WAIT_S)
        local_s: list[float] = []
        with link_cut(east, west):
            cut = time.monotonic()
            assert east.register("web", "b", EAST, ttl=None).status == 200

            def both_stale() -> bool:
                local_s.extend(
                    use_locally(node, f"10.9.{len(local_s) // 250}.{len(local_s) % 250}") for node in (east, west)
                )
                assert west.query("web.default").addresses == [NEW], "the last state stays in use"
                return is_stale(west, "east") and is_stale(east, "west")

            eventually(both_stale, WAIT_S, "both stale marks")
            stale_s = time.monotonic() - cut
            assert both_stale()
            selection = west.request("GET", "namespaces/default/services/web/selection").json()
            assert (selection["site"], selection["stale"]) == ("east", True)
        healed = time.monotonic()
        assert wait_for_dns(west, EAST) <= {NEW}
        eventually(lambda: not is_stale(west, "east") and not is_stale(east, "west"), WAIT_S, "no stale mark")
        healed_s = time.monotonic() - healed

    print_result(
        f"TTL {TTL_S:g} s: failover after at most {max(failover_s):.2f} s, failback {max(failback_s):.2f} s, "
        f"remote failure {remote_s:.2f} s; link cut: stale after {stale_s:.1f} s, "
        f"slowest of {len(local_s)} local writes with a lookup {max(local_s):.3f} s; "
        f"converged {healed_s:.1f} s after healing"
    )
    if measured:
        assert max(*failover_s, remote_s) <= TTL_S + MARGIN_S
        assert max(*failback_s, *local_s) <= MARGIN_S
        assert stale_s <= STALE_S_MAX
