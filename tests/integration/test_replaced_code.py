"""A running daemon loads none of our code, because pip may have replaced it with another release."""

import re
import signal

from discovery import mounts
from discovery.api import routes
from harness.cluster.cli import run_cli
from harness.cluster.nodes import free_port
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually

# Notes each of our modules that a process loads after the file `replaced` has appeared, unless it started later.
SITECUSTOMIZE = """
import pathlib, sys

replaced = pathlib.Path(__file__).with_name("replaced")

class Witness:
    def find_spec(name, path, target=None):
        if name.startswith("discovery") and replaced.exists():
            with replaced.open("a") as file:
                print(name, file=file)

if not replaced.exists():
    sys.meta_path.insert(0, Witness)
    with replaced.with_name("watched").open("a") as file:
        print(*sys.orig_argv[:4], file=file)
"""
NAMES = ["web.default", "_http._tcp.web.default", "nothing.default", "web.service.consul.", "1.0.0.10.in-addr.arpa."]
STREAMS = re.compile(r"/(watch|feed|monitor)")
DISRUPTIVE = re.compile(r"leave|reload|members|leader|recover|rotat|snapshot|logout")


def call_every_route(host):
    """Most requests are refused, but only after their handler has begun."""
    tables = [routes, *mounts.load("routes")]
    for route in (route for table in tables for route in table.ROUTES):
        path = re.sub(r"\{[^}]*\}", "web", route.pattern)
        for method in route.methods:
            if method == "GET" and not STREAMS.search(path):
                host.request(method, path)
            elif method != "GET" and not DISRUPTIVE.search(path):
                host.request(method, path, {})


def test_node_and_edge_load_nothing_after_they_have_started(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with secured_cluster(tmp_path / "cluster", options=["--xds-listen", f"127.0.0.1:{free_port()}"]) as secured:
        hosts = [secured.node, secured.edge]
        for host in hosts:
            eventually(lambda: host.query("discovery.system").addresses, what="DNS")  # noqa: B023
        (tmp_path / "replaced").touch()

        run_cli("register", "web", "--address", "10.0.0.1", "--port", "http=80", "--ttl", "none")
        for host in hosts:
            eventually(lambda: host.query("web.default").addresses, what="the instance")  # noqa: B023
            for name in NAMES:
                for kind in ("A", "SRV", "TXT", "PTR"):
                    host.query(name, kind)
            call_every_route(host)
            host.process.send_signal(signal.SIGHUP)
            eventually(lambda: "reloading TLS certificates" in host.log(), what="the reload")  # noqa: B023
        for host in reversed(hosts):
            assert host.terminate() == 0

    watched = (tmp_path / "watched").read_text()
    assert {"discovery.node", "discovery.edge", "discovery.dns.worker"} <= set(watched.split())
    assert (tmp_path / "replaced").read_text() == ""
