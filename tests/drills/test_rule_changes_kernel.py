"""The kernel's tables after a series of changes, which send only what differs."""

import contextlib
import random
import re
import socket

import pytest
from msgspec.structs import replace

from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.traffic.projects import EVERY, CallerGroup, GroupAddress, Opening, PrivateContainer
from discovery.containers.network.kernel import conntrack, control, rules
from discovery.containers.network.model.access import plan_access
from discovery.containers.network.model.plan import ANY_PORT, Balancing, KernelPlan, ServiceRules, Tunnel
from discovery.containers.network.model.targets import Attachment, Caller, Target
from harness.cluster.hosts import hosts
from harness.containers.bridges import exchange
from harness.containers.overlay_site import RANGE, WEB, Host, overlay_site, target

CHANGES = 12
GROUPS = [CallerGroup("shop", ("front",)), CallerGroup("shop", ("back",)), CallerGroup("blog", ("default",))]
OPENINGS = [Opening("shop", "blog"), Opening("blog", "shop"), Opening("web.blog", EVERY)]
PORTS = [(80, "tcp"), (80, "udp"), (81, "tcp")]
SERVICE_BLOCKS = ["10.210.200.0/24", "10.210.201.0/24"]
SERVICE_ADDRESSES = ["10.210.200.2", "10.210.201.2"]


def some(rng, choices):
    return [each for each in choices if rng.random() < 0.7]


def with_groups(rng, host):
    addresses = [host.block.replace("0/24", str(position)) for position in rng.sample(range(100, 104), len(GROUPS))]
    return replace(host, group_addresses=tuple(some(rng, map(GroupAddress, addresses, GROUPS, strict=False))))


def random_target(rng, position):
    attachments = [Attachment(f"br{n}", f"172.{17 + n}.0.{position}", rng.random() < 0.7) for n in range(2)]
    attached = rng.sample(attachments, rng.randint(1, 2))
    private = PrivateContainer("web", rng.choice(GROUPS), open_ports=tuple(some(rng, ["80/tcp"])))
    return Target(
        attachments=tuple(attached),
        ports={port: rng.choice(attached).address for port in some(rng, PORTS)},
        is_unisolated=rng.random() < 0.3,
        private=private if rng.random() < 0.7 else None,
    )


def random_slots(rng):
    return {port: tuple(rng.choices(["10.210.1.2", "10.210.2.2"], k=rng.randint(1, 3))) for port in some(rng, PORTS)}


def random_plan(rng, own):
    """Return a plan with so few names and addresses that the next one uses many of them in another way."""
    others = [OverlayHost(f"peer{n}", f"10.77.0.{10 + n}", f"10.210.{n}.0/24") for n in (1, 2, 3)]
    peers = some(rng, others)
    positions = rng.sample(range(2, 7), 5)
    targets = {f"10.210.0.{2 + n}": random_target(rng, positions[n]) for n in some(rng, range(5))}
    callers = {
        Caller(each.bridge, each.address): target.private and target.private.group
        for target in targets.values()
        for each in target.attachments
    }
    with_addresses = [with_groups(rng, peer) for peer in peers]
    access = plan_access(with_groups(rng, own), with_addresses, targets.values(), callers, rng.sample(OPENINGS, 1))
    slots = {address: random_slots(rng) for address in SERVICE_ADDRESSES}
    slots[rng.choice(SERVICE_ADDRESSES)][ANY_PORT] = ("10.210.1.3",)
    services = ServiceRules(
        blocks=frozenset(some(rng, SERVICE_BLOCKS)),
        inner_subnets=(RANGE,),
        translations=frozenset((rng.choice(SERVICE_ADDRESSES), caller.address) for caller in callers),
    )
    closed_bridges = tuple(some(rng, ["br2", "br3"]))
    return KernelPlan(Tunnel(RANGE, own, tuple(peers)), targets, closed_bridges, services, Balancing(slots), access)


def tables(host):
    """Return the lines or the elements of each chain and set. The kernel lists elements in no fixed order."""
    found = {}
    for table, text in re.findall(r"(?ms)^table (\w+ discovery_\w+) \{$(.*?)^\}", host.output("nft list ruleset")):
        for kind, name, body in re.findall(r"(?ms)^\t(\w+) (\S+) \{$(.*?)^\t\}", text):
            if kind == "chain" and table != "ip discovery_services":  # that one keeps its unused chains
                found[table, name] = body.splitlines()
            elif elements := re.search(r"(?s)elements = \{(.*)\}", body):
                found[table, name] = sorted(map(str.strip, elements[1].split(",")))
    return found


@pytest.fixture
def two_hosts(require_root, require_tool):
    for tool, package in (("ip", "iproute2"), ("nft", "nftables"), ("iptables", "iptables")):
        require_tool(tool, package)
    with hosts(2) as network, contextlib.ExitStack() as stack:
        yield Host(stack, network, 0), Host(stack, network, 1)


@pytest.mark.parametrize("seed", [1, 2])
def test_changes_leave_the_same_tables_as_a_whole_plan(two_hosts, seed):
    changing, fresh = two_hosts
    rng = random.Random(seed)
    changing.plan = random_plan(rng, changing.member)
    changing.apply()
    # A table that is replaced gets a new handle.
    handles = re.findall(r"(?m)^table .*", changing.output("nft --handle list ruleset"))

    for change in range(CHANGES):
        changing.plan = fresh.plan = random_plan(rng, changing.member)
        fresh.kernel = control.Kernel()
        changing.apply()
        fresh.apply()

        listed = tables(changing)
        assert listed == tables(fresh), f"after change {change}"
        assert len(listed.get((f"ip {rules.TABLE}", "by_address"), ())) == len(changing.plan.targets)
    assert re.findall(r"(?m)^table .*", changing.output("nft --handle list ruleset")) == handles


def test_firewall_is_read_only_after_another_program_has_changed_it(two_hosts, monkeypatch):
    host, _ = two_hosts
    host.apply()
    host.apply()  # the first change has added the rule for iptables
    programs = []
    find = control._find
    monkeypatch.setattr(control, "_find", lambda program: programs.append(program) or find(program))

    host.apply(targets={WEB: target()})
    host.apply()
    assert programs == ["nft"]

    host.shell("iptables -F FORWARD")
    host.apply()
    assert "--ctorigdst" in host.output("iptables -S FORWARD")


@pytest.mark.parametrize("has_restarted", [False, True])
def test_flows_are_searched_only_for_services_that_the_host_has_called(
    require_root, require_tool, monkeypatch, has_restarted
):
    called, uncalled = SERVICE_ADDRESSES
    other = "10.210.0.3"

    def balancing(for_called, for_uncalled):
        return Balancing({called: {(80, "udp"): (for_called,)}, uncalled: {(80, "udp"): (for_uncalled,)}})

    with overlay_site(require_tool) as site:
        site.here.start("other", "br0", "172.17.0.3")
        site.here.apply(targets={WEB: target(), other: target("172.17.0.3")})
        site.there.apply(services=ServiceRules(frozenset(SERVICE_BLOCKS), (RANGE,)), balancing=balancing(WEB, WEB))
        sender = site.remote.open_socket(socket.SOCK_DGRAM)
        assert exchange(sender, called, 80, b"x") == "web"
        if has_restarted:
            site.there.kernel = control.Kernel()
            site.there.apply()

        with monkeypatch.context() as patch:
            patch.setattr(conntrack, "_flows", lambda *arguments: pytest.fail("the flows were searched"))
            site.there.apply(balancing=balancing(WEB, other))
        site.there.apply(balancing=balancing(other, other))

        assert exchange(sender, called, 80, b"x") == "other"
