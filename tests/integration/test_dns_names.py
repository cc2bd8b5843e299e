"""Aliases and static records on a real node and edge, and wildcards compared with NSD."""

import os
import random
import signal
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import dnslib

from discovery.base.model import Service
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone.settings import DnsSettings
from harness.bench import dns_peers
from harness.cluster.dns_query import query_dns
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Node, running_node
from harness.cluster.secured import secured_cluster
from harness.fakes.dns_case import Registry, instance, lines, query_packet
from harness.fakes.dns_upstream import Upstream, reply_to, upstream
from harness.fakes.static_names import load_static
from harness.waiting import eventually

TIMEOUT_S = 60.0
SOA = "@ 5 SOA ns.example. admin.example. 1 7200 1800 86400 1\n@ 5 NS ns.example.\n"


def put_aliases(node: Node, service: str, *aliases: str) -> int:
    return node.request("PUT", f"namespaces/default/services/{service}", {"aliases": aliases}).status


def addresses(node: Node, name: str) -> list[str]:
    """Return the addresses of a name, on which UDP, TCP and the HTTP API must agree."""
    resolved = sorted(record["data"] for record in node.request("GET", f"resolve?name={name}").json()["answers"])
    for tcp in (False, False, True):
        assert node.query(f"{name}.", tcp=tcp).addresses == resolved
    return resolved


def test_aliases_and_static_records_across_reloads_and_restarts(tmp_path: Path) -> None:
    hosts, zone = tmp_path / "hosts", tmp_path / "db.lab"
    hosts.write_text("10.0.0.5 nas\n")
    zone.write_text(f"{SOA}printer A 10.0.0.6\n")
    options = ["--dns-extra-zone=corp.internal", f"--dns-hosts-file={hosts}", f"--dns-zone-file=lab.example={zone}"]
    with secured_cluster(tmp_path, options=options) as cluster:
        node = cluster.node
        node.register("web", "web-0", "10.0.0.1", ttl=None)
        node.register("db", "db-0", "10.0.0.2", ttl=None)
        assert addresses(node, "db.shop.cluster.local") == []
        assert put_aliases(node, "web", "*.shop.cluster.local", "corp.internal", "lab.example") in (200, 201)
        for name in ("db.shop.cluster.local", "corp.internal", "lab.example"):
            assert addresses(node, name) == ["10.0.0.1"]
        assert put_aliases(node, "db", "db.shop.cluster.local") in (200, 201)
        assert addresses(node, "db.shop.cluster.local") == ["10.0.0.2"]
        assert (put_aliases(node, "db", "printer.lab.example"), put_aliases(node, "db", "a.example")) == (409, 400)
        assert (addresses(node, "nas"), addresses(node, "printer.lab.example")) == (["10.0.0.5"], ["10.0.0.6"])

        hosts.write_text("10.0.0.55 nas\n")
        os.kill(node.supervisor, signal.SIGHUP)
        eventually(lambda: "reload complete" in node.log(), TIMEOUT_S)
        assert addresses(node, "nas") == ["10.0.0.55"]

        zone.write_text(f"{SOA}printer A 10.0.0\n")
        os.kill(node.supervisor, signal.SIGHUP)
        eventually(lambda: "needs an IPv4 address (line 3)" in node.log(), TIMEOUT_S)
        syncs = node.log().count("DNS worker is listening")
        os.kill(node.worker_processes()[0], signal.SIGKILL)
        eventually(lambda: node.log().count("DNS worker is listening") > syncs, TIMEOUT_S)
        assert (addresses(node, "corp.internal"), addresses(node, "printer.lab.example")) == (
            ["10.0.0.1"],
            ["10.0.0.6"],
        )


def test_edge_serves_its_own_zones_and_forwards_the_rest(tmp_path: Path) -> None:
    forwarded: set[str] = set()

    def answer(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        name = str(dnslib.DNSRecord.parse(packet).q.qname).lower()
        forwarded.add(name)
        return [bytes(reply_to(packet, f"{name} 300 A 192.0.2.1").pack())]

    hosts, zone, config = tmp_path / "hosts", tmp_path / "db.lab", tmp_path / "edge.toml"
    hosts.write_text("10.0.0.5 nas.example.org\n")
    zone.write_text(f"{SOA}docs CNAME docs.example.org.\nwiki CNAME www.corp.internal.\n")
    config.write_text('[dns]\nextra_zones = ["corp.internal"]\n')
    zones = ["--dns-extra-zone=corp.internal", "--dns-extra-zone=shop.example"]
    with upstream(answer) as server, running_node(tmp_path, options=zones) as node:
        node.register("web", "web-0", "10.0.0.1", ttl=None)
        options = [f"--config={config}", f"--dns-hosts-file={hosts}", f"--dns-zone-file=lab.example={zone}"]
        options += [f"--dns-forward={server.address}", f"--dns-forward=ad.corp.internal={server.address}"]
        with running_edge(tmp_path, [node.url], options=options) as edge:
            assert addresses(edge, "www.corp.internal") == []
            assert put_aliases(edge, "web", "*.corp.internal", "shop.example") in (200, 201)
            eventually(lambda: edge.query("www.corp.internal.").answers, TIMEOUT_S)
            assert addresses(edge, "wiki.lab.example") == ["10.0.0.1", "www.corp.internal."]
            assert (addresses(edge, "nas.example.org"), addresses(edge, "none.lab.example")) == (["10.0.0.5"], [])
            assert edge.query("nas.example.org.", "AAAA").rcode == "NOERROR"
            assert edge.query("docs.lab.example.").answers == ("docs.example.org.", "192.0.2.1")
            outside = {"dc.ad.corp.internal.", "www.nas.example.org.", "shop.example."}
            assert {edge.query(name).answers for name in [*outside] * 3} == {("192.0.2.1",)}
            assert forwarded == {*outside, "docs.example.org."}

            config.write_text('[dns]\nextra_zones = ["shop.example"]\n')
            os.kill(edge.supervisor, signal.SIGHUP)
            eventually(lambda: "reload complete" in edge.log(), TIMEOUT_S)
            assert addresses(edge, "shop.example") == ["10.0.0.1"]
            assert edge.query("www.corp.internal.").answers == ("192.0.2.1",)


NOWHERE = (
    "no.instance.corp.internal."  # for NSD, a CNAME to it stands for a name that gets NXDOMAIN but hides wildcards
)


def summary(message: Any) -> tuple[int, list[str], list[str]]:
    is_negative = not any(record.rtype == message.q.qtype for record in message.rr)
    answers = [line for line in lines(message.rr) if not line.endswith(NOWHERE)]
    return message.header.rcode, answers, lines(message.auth) if is_negative else []


def test_random_trees_of_aliases_and_static_records_answer_like_nsd(
    tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    require_tool("nsd", "nsd")
    rng, trees = random.Random(4592), [f"t{number}.corp.internal" for number in range(12)]
    below = [".".join(labels) for depth in (1, 2, 3) for labels in product("ab*", repeat=depth)]
    static, equivalent, specs = f"$ORIGIN corp.internal.\n{SOA}* 5 TXT top\ninstance 5 TXT text\n", "", []
    for tree in trees:
        labels = rng.sample(below[:12], 3) + rng.sample(below[12:], 2)
        for label in labels:
            owner, address, kind = f"{label}.{tree}", f"10.0.0.{len(specs)}", rng.randrange(5)
            if kind < 2 and "*" not in owner[1:]:
                service = f"s{len(specs)}"
                specs += [
                    Service("default", service, aliases=(owner,)),
                    instance(service, "i", address, status=("ready", "draining")[kind]),
                ]
                has_below = any(other.endswith(f".{label}") for other in labels)
                empty = "HINFO no instance" if has_below else f"CNAME {NOWHERE}"
                equivalent += f"{owner}. 5 {f'A {address}' if kind == 0 else empty}\n"
            else:
                target = f"{rng.choice(['a.b', 'c', 'b.c'])}.{rng.choice(trees[trees.index(tree) + 1 :] or ['end'])}"
                target = target if target.endswith("internal") else f"{target}.corp.internal"
                static += f"{owner}. 5 {rng.choice([f'A {address}', 'TXT text', f'CNAME {target}.'])}\n"
    settings = DnsSettings(extra_zones=("corp.internal",), ns_addresses=("10.0.0.53",))
    responder = NetworkResponder(settings, "")
    responder.install(Registry().put(*specs).zone(settings, static=load_static(static)))
    nsd = dns_peers.REFERENCE_SERVERS[0]
    nsd = nsd._replace(conf=nsd.conf.replace("cluster.local", "corp.internal"))

    def check(peer: dns_peers.Server) -> None:
        assert query_dns(("127.0.0.1", peer.port), "corp.internal", "SOA", timeout_s=1).answers

    with dns_peers.running(nsd, tmp_path / "nsd", static + equivalent, check) as peer:
        assert peer is not None
        rcodes = set()
        for tree, label in product(trees, [*below, "c", "c.a", "a.c", "c.*", "c.c.b", "c.a.b.a"]):
            question = (f"{label}.{tree}", rng.choice(["A", "A", "TXT"]))
            expected = summary(query_dns(("127.0.0.1", peer.port), *question).message)
            [(reply, _)] = responder.serve([(query_packet(*question, edns=1232), ("127.0.0.1", 53))])
            assert summary(dnslib.DNSRecord.parse(reply)) == expected, question
            rcodes.add((expected[0], bool(expected[1])))
    assert rcodes >= {(0, True), (0, False), (3, False)}
