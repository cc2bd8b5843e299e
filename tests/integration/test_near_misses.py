"""Commands that must not succeed at something else than their user meant, or report what is known to be outdated."""

import asyncio
import json
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from discovery.client import Client, InvalidArgument
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.cluster.secured import secured_cluster
from harness.containers.samples import ID, inspection
from harness.dev.tree import ROOT
from harness.fakes.container_engine import FakeEngine
from harness.waiting import eventually, until


@pytest.mark.parametrize("page", ["deploy/docker.md", "deploy/systemd.md", "edge.md"])
def test_tokens_of_the_manual_for_edges_and_trackers_read_no_key(node: Node, page: str) -> None:
    run_cli("kv", "put", "hush", "1")
    recipes = re.findall(
        r"tokens create (\S*(?:edges|agents|tracker)(?: --allow [\w:/]+)+)", (ROOT / "docs" / page).read_text()
    )
    assert recipes
    for recipe in recipes:
        token = run_cli("tokens", "create", *recipe.split()).stdout.strip()
        assert node.request("GET", "kv/hush", token=token).status == 403, recipe


async def test_tracker_needs_no_rule_but_register(node: Node, tmp_path: Path) -> None:
    token = node.create_token("only-register", "register:default")
    async with FakeEngine(tmp_path / "engine.sock") as engine:
        state = {"Status": "running", "Pid": os.getpid(), "StartedAt": "1"}
        engine.containers[ID] = inspection(State=state, Config={"Labels": {"discovery.service": "tracked"}})
        command = sys.executable, "-m", "discovery", "track", "--engine", engine.url, "--server", node.url
        options = "--ca-file", str(node.home / "ca.pem"), "--host-address", "10.0.0.9"
        environment = os.environ | {"DISCOVERY_PROFILE": "", "DISCOVERY_TOKEN": token}
        tracker = await asyncio.create_subprocess_exec(*command, *options, env=environment)
        try:
            await until(lambda: node.query("tracked.default").addresses)
            del engine.containers[ID]
            await engine.emit("die", ID)
            await until(lambda: not node.query("tracked.default").addresses)
        finally:
            tracker.kill()
            await tracker.wait()


def test_unset_namespace_does_not_select_the_default(node: Node) -> None:
    run_cli("register", "dotted", "--id", "a", "--address", "10.0.0.5", "--ttl", "none")
    assert "is a shell variable unset" in run_cli("deregister", "dotted.", "a", code=2).stderr
    with Client() as client, pytest.raises(InvalidArgument, match="namespace"):
        client.register("dotted", id="b", address="10.0.0.6", namespace="")
    assert node.query("dotted.default").addresses == ["10.0.0.5"]
    run_cli("deregister", "dotted.default.", "a")


def test_callers_of_a_mistyped_service_are_refused(node: Node) -> None:
    for change in ("--allow-from=web", "--unset=allow-from"):
        assert "--force" in run_cli("service", "set", "biling", change, code=1).stderr
    run_cli("service", "show", "biling", code=1)

    run_cli("service", "set", "planned", "--allow-from", "web", "--force")
    changed = run_cli("service", "set", "planned", "--allow-from", "shop", "--json")
    assert json.loads(changed.stdout)["allow_from"] == ["default/shop"]


@pytest.mark.system
def test_members_calls_no_frozen_host_alive(tmp_path: Path) -> None:
    with secured_cluster(tmp_path, size=3) as site:
        edge = site.edge
        leader = site.cluster.leader()
        asked, frozen = (node for node in site.nodes if node is not leader)

        def alive() -> dict[str, str]:
            rows = map(str.split, run_cli("members", env=site.environment(asked)).stdout.splitlines())
            return {row[0]: row[1 if row[0] == edge.id else 2] for row in rows if row}

        eventually(lambda: [alive().get(host.id) for host in (*site.nodes, edge)] == ["yes"] * 4)
        frozen.signal_processes(signal.SIGSTOP)
        try:
            eventually(lambda: alive()[frozen.id] != "yes", 20, "the frozen node")
            leader.kill()
            edge.kill()
            eventually(lambda: alive()[edge.id] != "yes", 20, "the dead edge")
        finally:
            frozen.signal_processes(signal.SIGCONT)
