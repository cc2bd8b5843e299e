"""A running daemon loads none of our code, because pip may have replaced it with another release."""

import re
import signal
import subprocess
import sys

import pytest

from discovery import mounts
from discovery.api import routes
from harness.cluster.cli import run_cli
from harness.cluster.nodes import free_port
from harness.cluster.releases import PREVIOUS, install, running_from, source_of
from harness.cluster.secured import secured_cluster
from harness.dev.tree import ROOT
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


@pytest.mark.system
def test_container_process_of_the_previous_release_finds_the_probe_that_it_loads_late(tmp_path):
    """That is ``discovery.system.dns_probe``."""
    script = f"""
import os
from discovery.network.process import stand_in
os.replace("{tmp_path}/next/discovery", "{tmp_path}/discovery")
stand_in.DNS_PORT = {free_port()}
print(stand_in.answers("127.0.0.1"))
"""
    (tmp_path / "next").mkdir()
    install(ROOT, tmp_path / "next")
    install(source_of(PREVIOUS), tmp_path)

    command = [*running_from(tmp_path), sys.executable, "-P", "-c", script]
    assert subprocess.check_output(command, text=True) == "False\n"


def test_container_process_loads_nothing_to_execute_itself_again(tmp_path):
    """It does that on SIGHUP, which `discovery upgrade` sends after pip."""
    config = tmp_path / "discovery.toml"
    config.write_text('[containers]\noverlay = "10.210.0.0/16"\nprivate_projects = true\n')
    script = """
import os, sys
from discovery.cli.daemon import overlay
loaded = set()
overlay.lock.acquire = lambda directory: None
overlay.main.run = lambda *_: loaded.update(sys.modules) or True
os.execv = lambda *_: print([name for name in sys.modules.keys() - loaded if name.startswith("discovery")])
overlay.run()
"""
    assert subprocess.check_output([sys.executable, "-P", "-c", script, "--config", config], text=True) == "[]\n"
