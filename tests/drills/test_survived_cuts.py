"""Network cuts that a client survives are no crash loop, while real crashes are, after ``init`` and ``join``."""

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from discovery.base import limits
from harness.cluster.installations import Host
from harness.cluster.link import Link
from harness.cluster.nodes import HOST, HttpResponse, free_port
from harness.cluster.secured import SecuredCluster
from harness.fakes.tcp_server import TcpServer
from harness.waiting import eventually

TTL_S = 6
WAIT_S = 180
KINDS = ("leased", "container", "checked", "leased-checked", "consul", "eureka")


class Provider:
    """A client of one kind, which registers again if a heartbeat gets 404. ``probed`` is the port of a TCP check."""

    def __init__(self, kind: str, name: str, agent: Host, token: str, probed: int) -> None:
        self.name = name
        self._kind, self._agent, self._token, self._probed = kind, agent, token, probed
        self._path = f"namespaces/default/services/{name}/instances/{name}"
        self._lease = ""
        self._dirty_ms = 0

    def _send(self, method: str, path: str, body: object = None) -> HttpResponse:
        return self._agent.request(method, path, body, token=self._token, timeout_s=60)

    def start(self) -> None:
        """Register as a new process."""
        self._lease = ""
        self._register()

    def _register(self) -> None:
        if self._kind == "consul":
            check = {"TTL": f"{TTL_S}s", "Status": "passing", "DeregisterCriticalServiceAfter": "1s"}
            self._send("PUT", "/v1/agent/service/register", {"Name": self.name, "Check": check})
        elif self._kind == "eureka":
            self._dirty_ms = time.time_ns() // 1_000_000
            fields = {
                "app": self.name,
                "hostName": self.name,
                "ipAddr": "10.0.0.7",
                "dataCenterInfo": {"name": "MyOwn"},
            }
            timing = {"lastDirtyTimestamp": self._dirty_ms, "leaseInfo": {"durationInSecs": TTL_S}}
            self._send("POST", f"/eureka/apps/{self.name}", {"instance": fields | timing})
        elif self._kind.endswith("checked"):
            ttl = 600 if self._kind == "leased-checked" else None
            check = {"type": "tcp", "target": HOST, "interval": "1s", "on_failure": "deregister"}
            self._send("PUT", self._path, {"ttl": ttl, "port": self._probed, "checks": [check]})
        else:
            meta = {"container.id": "c"} if self._kind == "container" else {}
            query = f"?lease={self._lease}" if self._lease else ""
            response = self._send("PUT", self._path + query, {"ttl": TTL_S, "meta": meta})
            if response.status < 300:
                self._lease = response.json()["lease"]["id"]

    def beat(self) -> None:
        """Show that the process lives."""
        if self._kind.endswith("checked"):
            return
        paths = {
            "consul": f"/v1/agent/check/pass/service:{self.name}",
            "eureka": f"/eureka/apps/{self.name}/{self.name}?lastDirtyTimestamp={self._dirty_ms}",
        }
        if self._send("PUT", paths.get(self._kind, f"{self._path}/heartbeat?lease={self._lease}")).status == 404:
            self._register()

    def is_listed(self, node: Host) -> bool:
        return node.request("GET", self._path).status == 200


def beat_until(condition: Callable[[], bool], providers: list[Provider], what: str) -> None:
    def beat_and_check() -> bool:
        for provider in providers:
            provider.beat()
        return condition()

    eventually(beat_and_check, WAIT_S, what)


@pytest.mark.long
def test_only_services_that_have_crashed_are_in_a_crash_loop(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        secured = stack.enter_context(contextlib.closing(SecuredCluster(tmp_path)))
        node = secured.node
        link = stack.enter_context(contextlib.closing(Link(node.http_port)))
        link_url = link.url.replace("http:", "https:")
        node.options = ["--http-advertise", link_url]  # otherwise the edge would learn a way around the link
        edge = secured.start().join(options=["--follow", link_url])
        token = node.create_token("app", "register:default")
        listening_port = stack.enter_context(TcpServer(HOST, free_port())).port
        local = [Provider(kind, f"local-{kind}", edge, token, listening_port) for kind in KINDS]
        remote = [Provider(kind, f"remote-{kind}", node, token, listening_port) for kind in ("leased", "eureka")]
        crashing = [Provider(kind, f"crashing-{kind}", node, token, free_port()) for kind in KINDS]
        survivors = [*local, *remote]
        everyone = [*survivors, *crashing]
        for provider in survivors:
            provider.start()

        for _ in range(limits.CRASH_LOOP_MIN):
            for provider in crashing:
                provider.start()
            link.cut()
            link.disconnect()
            beat_until(lambda: not any(each.is_listed(node) for each in everyone), local, "the removals")
            link.heal()
            link.disconnect()
            beat_until(lambda: all(each.is_listed(node) for each in survivors), survivors, "the survivors")

        outages = node.request("GET", "outages").json()["services"]
        in_loop = {outage["service"] for outage in outages if outage["crashes"]}
        assert in_loop == {provider.name for provider in crashing}
