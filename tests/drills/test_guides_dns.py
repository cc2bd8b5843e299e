"""The examples of the guides to DNS and its clients, at a node and at an edge of a cluster from ``init``."""

from pathlib import Path

import pytest

from harness.cluster.hosts import run
from harness.cluster.walkthrough import CONFIG, Operator, operating
from harness.dev.tree import ROOT
from harness.fakes.dns_upstream import answering, upstream
from harness.guides import Page

pytestmark = pytest.mark.long


def test_forwarding_guide(operator: Operator) -> None:
    network = operator.host.network
    for address in ("10.1.0.1", "10.1.0.2"):
        run("ip", "-n", network.bridge, "address", "add", address, "dev", "br0")
    operator.write("/etc/resolv.conf", "nameserver 10.1.0.2\n")
    with (
        network.inside(),
        upstream(answering("wiki.corp.example. 60 A 10.9.0.1"), "10.1.0.1", 53),
        upstream(answering("www.outside.org. 60 A 10.9.0.2"), "10.1.0.2", 53),
    ):
        *_, answer = operator.follow(Page("guides/dns-forwarding.md"), "Turn on forwarding")
        assert answer == "10.9.0.1"
        operator.resolves("www.outside.org", "10.9.0.2")


def test_names_guide(operator: Operator) -> None:
    page = Page("guides/names.md")
    if operator.is_edge:
        operator.write(CONFIG, page.blocks("Give a service another name", "toml")[0].text, "n1")
        operator.run("systemctl reload discovery", "n1")
    operator.write("/etc/hosts", "127.0.0.1 localhost\n10.9.0.9 printer.lan\n")
    *_, answer = operator.follow(page, "Give a service another name")
    assert answer == operator.localize("10.0.0.7")
    operator.resolves("printer.lan", "10.9.0.9")


def test_secondary_servers_guide(tmp_path: Path, require_tool) -> None:
    """Only nodes serve transfers."""
    page = Page("guides/dns-servers.md")
    with operating(tmp_path, "n1") as operator:
        operator.replacements["tsig-keygen"] = require_tool("tsig-keygen", "bind9")
        operator.follow(page, "Allow zone transfers")
        transfer = page.steps("Allow zone transfers")[-1].command
        operator.expect(transfer, "…SOA…discovery.system.svc.cluster.local…XFR size…")

        [options] = page.blocks("Set up a secondary", "toml")
        operator.write(CONFIG, options.text)
        operator.run("systemctl restart discovery")
        operator.expect(transfer, "…XFR size…")


def test_dynamic_updates_guide(tmp_path: Path, require_tool) -> None:
    """Only nodes accept updates."""
    page = Page("guides/dns-updates.md")
    with operating(tmp_path, "n1") as operator:
        operator.replacements["tsig-keygen"] = require_tool("tsig-keygen", "bind9")
        operator.follow(page, "Allow updates")
        update, listing = page.steps("Register an instance")
        operator.expect(f"{update.command}\necho exit $?", "exit 0")  # repeats until the reload has finished
        operator.step(listing)
        operator.resolves(
            "_http._tcp.web.default.svc.cluster.local SRV", "0 1 8080 web-0.web.default.svc.cluster.local."
        )


def test_clients_guide_shows_each_kind_of_name(operator: Operator) -> None:
    operator.follow(Page("guides/clients.md"), "Look up a service")


def test_clients_guide(host: str, tmp_path: Path, require_tool) -> None:
    page, prometheus = Page("guides/clients.md"), require_tool("prometheus", "prometheus")
    with operating(tmp_path, host, init="--dns-port 53") as operator:
        operator.run("discovery register web --address 10.9.0.7 --port metrics=9100 --ttl none")
        operator.run("discovery register web --namespace shop --address 10.9.0.8 --ttl none")
        [resolver] = page.blocks("Set up a resolver")
        operator.write("/etc/resolv.conf", resolver.text)
        operator.expect("getent hosts web", "10.9.0.7 …")
        operator.expect("getent hosts web.shop", "10.9.0.8 …")

        operator.run(f"cp {ROOT}/docs/examples/prometheus-http-sd.yml .")
        operator.follow(page, "Prometheus")
        if operator.is_edge:
            operator.run("sed -i s/https:/http:/ prometheus-http-sd.yml")
        operator.run(f"{prometheus} --config.file=prometheus-http-sd.yml --web.listen-address=127.0.0.1:9090 &")
        operator.expect("curl http://127.0.0.1:9090/api/v1/targets", '…"__address__":"10.9.0.7:9100"…')

        operator.run("discovery register web --id second --address 10.9.0.9 --ttl none")
        operator.expect("getent hosts web | wc -l", "2")
        operator.follow(page, "Spread the calls of glibc clients")
        operator.expect("getent hosts web | wc -l", "1")
