"""DNS, HTTP, the Python client and xDS select the same instances with the same shares, after every random change.

A node and an edge at different positions serve one service. Each interface is compared with the result of the pure
rules for the instances that the test has registered, so caches and incremental updates are covered too. The
instances of other sites are registered directly in mirror namespaces.
"""

import contextlib
import random
import socket
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import dnslib
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from msgspec.structs import replace

from discovery.base.model import Instance, Policy, Port
from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.base.traffic import selection
from discovery.base.traffic.selection import TIERS, Position
from discovery.client import Client
from discovery.integrations.envoy.endpoints.assignment import CACHED_INSTANCES_MIN
from harness.checkers import assignments
from harness.cluster.edges import running_edge
from harness.cluster.nodes import HOST, Node, free_port, running_node
from harness.cluster.xds_client import EndpointStream
from harness.waiting import eventually

WEB = "namespaces/default/services/web"
SITES = {"": 0, "east": 20, "west": 40}
"""The sites, and the number after which their instances are numbered."""
FAILOVERS = (("east",), ("west", "east"), ("*",), ("west", "*"), ("north",), ())
NAME = "web.default.svc.cluster.local."
HOSTS = ("n1", "e1", "other", "")
LOCALITIES = ("eu/a", "eu/a", "eu/b", "eu", "us/a", "")
TAGS = ("v1", "v2", "v3")
STATUSES = ("ready",) * 5 + ("not_ready", "draining", "maintenance")
QUERIES = 120
DNS_ERROR_MAX = 0.04
ERROR_MAX = 0.002
WAIT_S = 20.0

Groups = list[tuple[float, list[Instance]]]
"""The share and the instances of each group."""
Shares = dict[frozenset[str], float]
"""The share of each distinct set of addresses."""


def random_instance(rng: random.Random, number: int, namespace: str = "default") -> Instance:
    return Instance(
        namespace, "web", f"i{number}", (f"10.0.0.{number}",), (Port("http", 80),) if rng.random() < 0.9 else (),
        tags=tuple(rng.sample(TAGS, rng.choice((0, 1, 1, 1, 2)))), status=rng.choice(STATUSES),
        priority=rng.choice((0, 0, 0, 1, 2)), weight=rng.choice((0, 1, 1, 7, 65_535)), host=rng.choice(HOSTS),
        locality=rng.choice(LOCALITIES),
    )  # fmt: skip


def random_policy(rng: random.Random) -> Policy:
    low, high = sorted(rng.choice((0, 1_000, 5_000, rng.randrange(10_001))) for _ in range(2))
    split = tuple(zip(TAGS, rng.sample((low, high - low, 10_000 - high), 3), strict=True))
    prefer = tuple(tier for tier in TIERS if rng.random() < 0.6)
    prefer_min = rng.choice((1, 1, 2, 3)) if prefer else 1
    return Policy(prefer, prefer_min, rng.random() < 0.4, rng.random() < 0.4, split if rng.random() < 0.7 else ())


@dataclass
class Web:
    """The service as the test has written it. Writes go through the edge, which waits until both agents show them."""

    edge: Node
    agent_localities: dict[str, str]
    instances: dict[str, Instance] = field(default_factory=dict)
    policy: Policy = field(default_factory=Policy)
    publish_not_ready: bool = False
    stale: set[str] = field(default_factory=set)

    def write(self, method: str, path: str, body: object = None, namespace: str = "default") -> None:
        response = self.edge.request(method, f"namespaces/{namespace}/services/web{path}", body)
        assert response.status < 300, response.body

    def register(self, spec: Instance) -> None:
        inherited = "" if spec.is_mirrored else self.agent_localities.get(spec.host, "")
        self.instances[spec.id] = replace(spec, locality=spec.locality or inherited)
        body = {name: getattr(spec, name) for name in ("tags", "status", "priority", "weight", "host", "locality")}
        ports = {port.name: port.port for port in spec.ports}
        body |= {"address": spec.addresses[0], "ports": ports, "ttl": None}
        self.write("PUT", f"/instances/{spec.id}", body, spec.namespace)

    def set_policy(self, policy: Policy, publish_not_ready: bool) -> None:
        # Without a policy, the client picks only ready instances, as it always has.
        self.policy, self.publish_not_ready = policy, publish_not_ready and policy != Policy()
        names = ("prefer", "prefer_min", "use_priority", "use_weight", "failover")
        body = {name: getattr(policy, name) for name in names}
        split = {tag: share / 100 for tag, share in policy.split}
        self.write("PUT", "", {**body, "split": split, "publish_not_ready": self.publish_not_ready})

    def change(self, rng: random.Random) -> None:
        kind, number = rng.random(), rng.randint(1, 12)
        if kind < 0.1 and self.policy.split:
            shares = rng.sample([share for _, share in self.policy.split], len(TAGS))
            self.set_policy(replace(self.policy, split=tuple(zip(TAGS, shares, strict=True))), self.publish_not_ready)
        elif kind < 0.25:
            self.set_policy(random_policy(rng) if rng.random() < 0.9 else Policy(), rng.random() < 0.3)
        elif kind < 0.4 and self.instances.pop(f"i{number}", None):
            self.write("DELETE", f"/instances/i{number}")
        else:
            self.register(random_instance(rng, number))

    def change_sites(self, rng: random.Random) -> None:
        """Change the failover list, a stale mark or an instance. The local site has few, so it often has none ready."""
        kind, site = rng.random(), rng.choice(list(SITES))
        number = SITES[site] + rng.randint(1, 4 if site else 2)
        if kind < 0.15:
            policy = random_policy(rng) if rng.random() < 0.6 else Policy()
            self.set_policy(replace(policy, failover=rng.choice(FAILOVERS)), rng.random() < 0.3)
        elif kind < 0.4 and site:
            self.stale ^= {site}
            path = f"kv/{sync_keys.stale_key(sync_keys.site_sync(site))}"
            arguments = ("PUT", path, {"since": 0, "reason": "test"}) if site in self.stale else ("DELETE", path)
            assert self.edge.request(*arguments).status < 300
        elif kind < (0.5 if site else 0.7) and (spec := self.instances.pop(f"i{number}", None)):
            self.write("DELETE", f"/instances/{spec.id}", namespace=spec.namespace)
        else:
            self.register(random_instance(rng, number, sites.mirror_namespace("default", site) if site else "default"))

    def candidates(self, site: str, tag: str, port: bool) -> list[Instance]:
        statuses = ("ready", "not_ready") if self.publish_not_ready and not site else ("ready",)
        return [
            spec
            for spec in self.instances.values()
            if sites.split(spec.namespace)[1] == site
            and spec.status in statuses
            and (not tag or tag in spec.tags)
            and (spec.ports or not port)
        ]

    def site(self, tag: str = "", port: bool = False) -> str:
        if self.candidates("", tag, port):
            return ""
        return selection.failover_site(
            self.policy.failover, ("east", "west"), self.stale, lambda site: bool(self.candidates(site, tag, port))
        )

    def select(self, position: Position, tag: str = "", port: bool = False) -> Groups:
        candidates = self.candidates(self.site(tag, port), tag, port)
        decision, members = selection.select(candidates, self.policy, position, by_tag=bool(tag))
        total = sum(group.weight for group in decision.groups)
        return [(group.weight / total, list(specs)) for group, specs in zip(decision.groups, members, strict=True)]


def merge(groups: list[tuple[float, list[str]]]) -> Shares:
    shares: Shares = {}
    for share, addresses in groups:
        shares[frozenset(addresses)] = shares.get(frozenset(addresses), 0.0) + share
    return shares


def by_addresses(groups: Groups) -> Shares:
    return merge([(share, [spec.addresses[0] for spec in specs]) for share, specs in groups])


def proxy_shares(groups: Groups) -> dict[str, float]:
    """Divide each group's share by priority and weight, as a client of SRV records does."""
    shares: Counter[str] = Counter()
    for share, specs in groups:
        best = [spec for spec in specs if spec.priority == min(other.priority for other in specs)]
        weights = selection.effective_weights([spec.weight for spec in best])
        shares.update({spec.addresses[0]: share * w / sum(weights) for spec, w in zip(best, weights, strict=True)})
    return dict(shares)


class Agent:
    """The four interfaces of a node or an edge."""

    def __init__(self, node: Node, xds_port: int, position: Position, stack: contextlib.ExitStack) -> None:
        self.node, self.position = node, position
        self.client = stack.enter_context(Client(node.url))
        self.cache = stack.enter_context(self.client.watch("web"))
        self.stream = stack.enter_context(
            contextlib.closing(EndpointStream(xds_port, "_proxyless.web.default", WAIT_S))
        )
        self.pushed = self.stream.receive()
        self.udp = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self.udp.settimeout(WAIT_S)
        self.udp.connect(node.dns)

    def check(self, web: Web, tag: str) -> None:
        everything, tagged = (by_addresses(web.select(self.position, each)) for each in ("", tag))
        groups = web.select(self.position, port=True)
        with_port = by_addresses(groups)
        for expected, query in ((everything, ""), (tagged, f"?tag={tag}"), (with_port, "?port=http")):
            assert self.http(query) == pytest.approx(expected, abs=ERROR_MAX), f"HTTP {query}"
        self.check_dns(everything, NAME, "A")
        self.check_dns(tagged, f"{tag}._tag.{NAME}", "A")
        self.check_dns(with_port, f"_http._tcp.{NAME}", "SRV")
        self.check_client(everything, ())
        self.check_client(tagged, (tag,))
        self.check_xds(groups, web.policy)

    def check_site(self, web: Web, tag: str) -> None:
        """Check that the interfaces that explain their choice name the same site and give the same reasons."""
        body, site = self.node.request("GET", f"{WEB}/selection?tag={tag}").json(), web.site(tag)
        assert (body["site"], body["stale"]) == (site or None, site in web.stale)
        result = self.client.select("web", tags=iter([tag]))
        assert (result.site, result.stale) == (site, site in web.stale)
        assert [step._asdict() for step in result.steps] == body["steps"]
        eventually(lambda: self.cache.select(tags=tag) == result, WAIT_S, f"the cache to select {result}")
        local = sorted(id for id, spec in web.instances.items() if spec.namespace == "default")
        eventually(lambda: [each.id for each in self.cache.instances(status=None)] == local, WAIT_S, "local instances")

    def http(self, query: str) -> Shares:
        groups = self.node.request("GET", f"{WEB}/selection{query}").json()["groups"]
        return merge([(group["percent"] / 100, [address_of(i["id"]) for i in group["instances"]]) for group in groups])

    def check_dns(self, expected: Shares, name: str, qtype: str) -> None:
        query = dnslib.DNSRecord.question(name, qtype)
        query.add_ar(dnslib.EDNS0(udp_len=1232))
        data, count = query.pack(), QUERIES if len(expected) > 1 else 3
        responses = Counter(self.udp.send(data) and self.udp.recv(2048) for _ in range(count))
        seen = merge([(times / count, answer_addresses(response)) for response, times in responses.items()])
        seen.pop(frozenset(), None)
        assert seen.keys() <= expected.keys(), f"DNS {name}"
        assert dict.fromkeys(expected, 0) | seen == pytest.approx(expected, abs=DNS_ERROR_MAX), f"DNS {name}"

    def check_client(self, expected: Shares, tags: tuple[str, ...]) -> None:
        def agrees() -> bool:
            groups = self.cache.select(tags=tags).groups
            shares = merge([(group.percent / 100, [address_of(i.id) for i in group.instances]) for group in groups])
            return shares == pytest.approx(expected, abs=ERROR_MAX)

        eventually(agrees, WAIT_S, f"the client to select {expected}")

    def check_xds(self, groups: Groups, policy: Policy) -> None:
        first, selected = proxy_shares(groups), set().union(*by_addresses(groups))
        expected = [pytest.approx(first, abs=ERROR_MAX)] if first else []
        response = self.node.request("POST", "/v3/discovery:endpoints", {"resource_names": ["web.default"]})
        levels = assignments.envoy_shares(assignments.from_json(response.json()["resources"][0]), policy != Policy())
        assert levels[:1] == expected, "xDS for Envoy"
        assert selected <= set().union(*levels), "xDS for Envoy"
        while (pushed := assignments.grpc_shares(ClusterLoadAssignment.FromString(self.pushed))[:1]) != expected:
            try:
                self.pushed = self.stream.receive()
            except TimeoutError:
                assert pushed == expected, "xDS for gRPC"


def address_of(id: str) -> str:
    return f"10.0.0.{id.removeprefix('i')}"


def answer_addresses(response: Any) -> list[str]:
    records = dnslib.DNSRecord.parse(response).rr
    return [
        address_of(record.rdata.target.label[0].decode()) if record.rtype == dnslib.QTYPE.SRV else str(record.rdata)
        for record in records
    ]


@contextlib.contextmanager
def running_agents(folder: Path, edge_locality: str) -> Iterator[list[Agent]]:
    ports = free_port(), free_port()
    with contextlib.ExitStack() as stack:
        options = ["--locality", "eu/a", "--xds", f"{HOST}:{ports[0]}"]
        node = stack.enter_context(running_node(folder / "nodes", options=options))
        options = ["--xds", f"{HOST}:{ports[1]}", *(["--locality", edge_locality] if edge_locality else [])]
        edge = stack.enter_context(running_edge(folder / "edges", [node.url], options=options))
        yield [
            Agent(node, ports[0], Position("n1", "eu/a"), stack),
            Agent(edge, ports[1], Position("e1", edge_locality), stack),
        ]


@pytest.mark.parametrize(
    ("seed", "steps", "edge_locality"),
    [
        (1, 60, "eu"),
        *(pytest.param(seed, 400, name, marks=pytest.mark.long) for seed, name in ((2, "eu/b"), (3, "us/a"), (4, ""))),
    ],
)
def test_all_interfaces_select_the_same_instances(tmp_path: Path, seed: int, steps: int, edge_locality: str) -> None:
    rng, seen = random.Random(seed), set()
    with running_agents(tmp_path, edge_locality) as agents:
        web = Web(agents[1].node, dict(agent.position for agent in agents))
        for step in range(steps):
            if step == steps // 3:  # from here on, xDS updates its cached endpoints instead of encoding all
                for number in range(100, 100 + CACHED_INSTANCES_MIN):
                    web.register(replace(random_instance(rng, number), status="maintenance"))
            for _ in range(rng.choice((1, 1, 4))):
                web.change(rng)
            for agent in agents:
                agent.check(web, rng.choice(TAGS))
            near, far = (by_addresses(web.select(agent.position)) for agent in agents)
            seen.add((len(near) > 1, near == far))
    assert len(seen) == 4, "the seed must produce states with and without a split, at equal and different positions"


@pytest.mark.parametrize(("seed", "steps"), [(10, 20), pytest.param(2, 400, marks=pytest.mark.long)])
def test_all_interfaces_fail_over_to_the_same_site(tmp_path: Path, seed: int, steps: int) -> None:
    rng, seen = random.Random(seed), set()
    with running_agents(tmp_path, "eu/b") as agents:
        web = Web(agents[1].node, dict(agent.position for agent in agents))
        web.set_policy(Policy(failover=("*",)), False)
        for step in range(steps):
            if step == steps // 2:  # from here on, xDS updates the cached endpoints of this site
                for number in range(100, 100 + CACHED_INSTANCES_MIN):
                    web.register(replace(random_instance(rng, number, "default@east"), status="maintenance"))
            for _ in range(rng.choice((1, 1, 4))):
                web.change_sites(rng)
            for agent in agents:
                tag = rng.choice(TAGS)
                agent.check(web, tag)
                agent.check_site(web, tag)
            seen.add((web.site(), web.site() in web.stale))
    assert {site for site, _ in seen} == set(SITES), "the seed must select each site"
    assert any(stale for _, stale in seen), "the seed must select a stale site"
