"""A probe that this host lacks the resources for says nothing about its target."""

import asyncio
import contextlib
import errno
import os
import resource
import socket
import subprocess
import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
import uvloop

from discovery.base import limits
from discovery.base.model import Check
from discovery.base.system import resources
from discovery.cli.services import run_check
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.checks.results import ConsulCheck, Outcome, Script
from discovery.cluster.store import Store
from discovery.containers.tracker.checker import ClaimChecker
from discovery.host.checks.evaluator import Evaluator
from discovery.host.checks.scheduler import Probe
from discovery.host.checks.scripts import Scripts
from discovery.host.checks.subjects import CheckedConsul
from harness.cluster.nodes import HOST, free_port
from harness.waiting import until

SCRIPT = Script(("/bin/true",), Check("alias", 0))


@contextlib.contextmanager
def no_files_left() -> Iterator[None]:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limit[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limit)


def failing_with(number: int) -> Mock:
    return Mock(side_effect=OSError(number, os.strerror(number)))


def fail_tcp_connections(monkeypatch: pytest.MonkeyPatch, number: int, *, has_route: bool = True) -> None:
    monkeypatch.setattr(uvloop.Loop, "create_connection", failing_with(number))
    monkeypatch.setattr(socket.socket, "connect", Mock() if has_route else failing_with(number))


async def probe(type: str = "tcp", host: str = HOST, port: int = 0) -> Outcome | None:
    scripts = Scripts(enabled=True)
    scripts.replace({"script": SCRIPT})
    check = Check(type, port) if type != "script" else SCRIPT.check
    record = scripts.bind(ConsulCheck("key", "web", check, "n1", "host", script_id="script" * (type == "script")))
    evaluator = Evaluator("n1", lambda: HOST, Allowlist(["127.0.0.0/8", "::1/128"]), Mock(), scripts=scripts)
    return await evaluator.run(Probe(CheckedConsul(record), 0, 0, check, host), Store())


@pytest.mark.parametrize("type", ["tcp", "http", "https", "grpc", "script"])
async def test_probe_without_files_has_no_outcome(type: str) -> None:
    port = free_port()
    with no_files_left():
        outcome = await probe(type, port=port)
    assert outcome is None


async def test_lookup_without_files_has_no_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "not known")))
    with no_files_left():
        outcome = await probe(host="web.test")
    assert outcome is None
    assert (await probe(host="web.test")).status == "critical"


@pytest.mark.parametrize("number", [errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL])
async def test_connection_without_resources_has_no_outcome(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    fail_tcp_connections(monkeypatch, number)
    assert await probe(port=free_port()) is None


async def test_target_without_a_source_address_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    fail_tcp_connections(monkeypatch, errno.EADDRNOTAVAIL, has_route=False)
    assert (await probe(host="::1", port=port)).status == "critical"


@pytest.mark.parametrize("number", [errno.EAGAIN, errno.ENOMEM])
async def test_failed_fork_has_no_outcome(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    monkeypatch.setattr(subprocess, "Popen", failing_with(number))
    assert await probe("script") is None


@pytest.mark.parametrize(("type", "host"), [("script", HOST), ("tcp", "web.test")])
async def test_probe_without_a_thread_has_no_outcome(monkeypatch: pytest.MonkeyPatch, type: str, host: str) -> None:
    port = free_port()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        outcome = await probe(type, host, port)
    assert outcome is None


@pytest.mark.parametrize("kind", ["tcp", "http"])
def test_command_of_run_stays_ready_without_files(kind: str) -> None:
    port, readiness = free_port(), run_check.Readiness(fall=1)
    readiness.record(True)
    check = run_check.TcpCheck(HOST, port) if kind == "tcp" else run_check.HttpCheck("http", HOST, port, "/")
    checker = run_check.Checker([check], 1, 1, readiness, Mock(), Mock())
    with no_files_left():
        checker.run_once()
    assert readiness.ready
    checker.run_once()
    assert not readiness.ready


async def test_condition_ends_after_the_shortage(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    with no_files_left():
        await probe(port=port)
    assert {condition.name for condition in resources.conditions()} == {"files"}
    monkeypatch.setattr(resources, "REPORT_S", 0)
    monkeypatch.setattr(limits, "OPEN_FILES_MIN", 0)
    assert list(resources.conditions()) == []


async def test_container_is_not_failed_without_resources(monkeypatch: pytest.MonkeyPatch) -> None:
    check, reconciler, tasks = Check("tcp", free_port(), target=HOST, interval_ms=10), Mock(), []
    claim = Mock(container="c1", started_at="now", checks=(check,), status="ready")
    fail_tcp_connections(monkeypatch, errno.ENOBUFS)
    starter = Mock(spawn=lambda name, probing: tasks.append(asyncio.create_task(probing)))
    ClaimChecker(reconciler, "n1", Mock(), starter).set_claims("c1", [claim], Mock())
    await until(lambda: tasks[0].done() or uvloop.Loop.create_connection.call_count > 2)
    assert tasks[0].cancel()
    assert [call.args[1] for call in reconciler.set_claims.call_args_list] == [[]]
