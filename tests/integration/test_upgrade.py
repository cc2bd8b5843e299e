"""Live upgrade (SIGUSR2) of a real node, without interrupting DNS."""

import json
import os
import signal
from pathlib import Path

import pytest
from click.testing import Result

from harness.cluster.cli import run_cli
from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import HOST, Node, free_port, querying, running_node
from harness.cluster.processes import alive
from harness.waiting import eventually

DONE = "upgrade complete"
MISSING = "raise ModuleNotFoundError(f'No module named {__name__!r}')"


def upgrade(node: Node) -> None:
    before = node.log().count(DONE)
    os.kill(node.supervisor, signal.SIGUSR2)
    try:
        eventually(lambda: node.log().count(DONE) > before, 30, f"the upgrade of {node.id}")
    except TimeoutError as error:
        raise RuntimeError(f"{error}:\n{node.log()}") from error


def upgrade_command(node: Node, *more: str, code: int = 0) -> Result:
    """Run ``discovery upgrade`` as an operator would on the node's host."""
    return run_cli("upgrade", "--data-dir", str(node.data), *more, code=code)


def test_upgrades_replace_every_process_without_losing_a_query(tmp_path: Path) -> None:
    with running_node(tmp_path, workers=2) as node:
        assert node.register("web", "a", address="10.1.2.3", ttl=None).status == 201
        process, workers = node.node_process(), node.worker_processes()
        with querying(node, "web.default") as answers:
            upgrade(node)
        assert node.process is not None
        assert node.process.poll() is None
        assert node.node_process() != process
        assert len(node.worker_processes()) == 2
        assert not set(node.worker_processes()) & set(workers)
        assert (set(answers), len(answers) > 100) == ({"10.1.2.3"}, True)
        assert node.request("PUT", "kv/after", b"1").status == 200
        assert node.output().count("ready id=") == 1

        second = json.loads(upgrade_command(node, "--json").stdout)  # the handover must work repeatedly
        assert second["node"][1] == node.node_process()
        assert sorted(second["workers"][1]) == sorted(node.worker_processes())
        assert node.terminate() == 0
        assert "no node is running on the data directory" in upgrade_command(node, code=1).stderr


def test_worker_that_restarts_without_siphash24_serves_without_cookies(tmp_path: Path) -> None:
    """The supervisor starts the installed version's worker, even if that version failed its preflight check."""
    (broken := tmp_path / "broken").mkdir()
    with running_node(tmp_path, prefix=("env", f"PYTHONPATH={broken}")) as node:
        assert node.register("web", "a", address="10.1.2.3", ttl=None).status == 201
        (broken / "siphash24.py").write_text(MISSING)
        for worker in node.worker_processes():
            os.kill(worker, signal.SIGKILL)
        eventually(lambda: "DNS cookies are disabled" in node.log(), what="the new worker's error")
        address, name = (HOST, node.dns_port), "web.default.svc.cluster.local"
        assert eventually(lambda: query_dns(address, name, timeout_s=1).addresses) == ["10.1.2.3"]


@pytest.mark.long
def test_broken_versions_change_nothing_and_children_die_with_the_upgraded_supervisor(tmp_path: Path) -> None:
    (broken := tmp_path / "broken").mkdir()
    prefix = ("env", f"PYTHONPATH={broken}")
    with running_node(tmp_path, prefix=prefix, options=["--xds", f"{HOST}:{free_port()}"]) as node:
        process, workers = node.node_process(), node.worker_processes()
        for module, text, message in (
            ("uvloop.py", "raise ImportError('this version is broken')", "this version is broken"),
            ("google.py", "", "install the package protobuf"),  # hides the package
            ("siphash24.py", MISSING, "install the package siphash24"),
        ):
            (broken / module).write_text(text)
            failed = upgrade_command(node, code=1).stderr
            assert "the installed version failed its preflight check" in failed
            assert "nothing has changed" in failed
            assert message in failed
            assert message in node.log()
            assert (node.node_process(), node.worker_processes()) == (process, workers)
            (broken / module).unlink()

        result = upgrade_command(node)
        assert f"started node process {node.node_process()}\n" in result.stdout
        assert (result.stdout.splitlines()[-1].startswith("done in"), result.stderr) == (True, "")
        children = {node.node_process(), *node.worker_processes()}
        assert children.isdisjoint({process, *workers})
        os.kill(node.supervisor, signal.SIGKILL)
        node.wait_exit()
        eventually(lambda: not any(map(alive, children)), what="the children to exit")
