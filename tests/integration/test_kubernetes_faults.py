"""The Kubernetes client against responses that a real API server cannot be made to give."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base import limits
from discovery.base.kubernetes.credentials import StoredCredentials
from discovery.base.kubernetes.transport import ApiConfig, ApiServerError
from discovery.integrations.syncs.kubernetes import client, reflector
from harness.cluster.nodes import HOST, Node, free_port, request
from harness.fakes.kubernetes import ApiServer, Fault, RequestKind, bookmark, error, event, pod, status
from harness.fakes.kubernetes_mirror import WAIT_S, Mirror, running_mirror
from harness.kubernetes.sync import SyncProcess, wait_for_dns
from harness.waiting import eventually, throughout

TOKEN = "s3cr3t"
NAMES = ("a", "b", "c")  # more than a page
ADDED = event("ADDED", {"metadata": {"name": "partial", "resourceVersion": "9"}})


@pytest.fixture
def api() -> Iterator[ApiServer]:
    server = ApiServer()
    for name in NAMES:
        server.service(name)
    yield server
    server.close()


@pytest.fixture
def mirror(api: ApiServer) -> Iterator[Mirror]:
    with running_mirror(ApiConfig(api.url, StoredCredentials(TOKEN))) as running:
        running.wait_for(*NAMES)
        yield running


def check_fault(api: ApiServer, mirror: Mirror, kind: RequestKind, fault: Fault, text: str) -> None:
    """Check that a fault is reported, loses no object, and is followed by a recovery."""
    api.faults[kind] = fault
    api.end_watches()
    mirror.wait_for_log(text)
    assert set(mirror.objects) == set(NAMES)
    assert mirror.status.errors >= 1
    del api.faults[kind]
    api.service("new")
    mirror.wait_for(*NAMES, "new")
    mirror.wait_for_log("connected again")
    assert all(line.isprintable() and len(line) < 700 and TOKEN not in line for line in mirror.messages)


@pytest.mark.parametrize(
    ("kind", "fault", "text"),
    [
        ("list", error(503, "unavailable"), "the API server returned 503: unavailable; keeping the last known state"),
        ("list", error(429, "too many requests"), "returned 429: too many requests"),
        ("list", Fault(302), "returned 302: Found"),
        ("list", Fault(502, f"<p>\n\x1b[2JBearer {TOKEN} {'x' * 9999}".encode()), r"<p>\n\x1b[2JBearer [redacted] x"),
        ("list", Fault(body=b"<html>"), "cannot decode the API server's response"),
        ("list", Fault(body=b"{}"), "cannot decode the API server's response"),
        ("list", Fault(body=b'{"items": []}'), "cannot decode the API server's response: resourceVersion"),
        ("list", Fault(body=b'{"items": [', then="cut"), "connection to the API server failed"),
        ("continue", error(410, "the continue parameter is too old"), "returned 410"),
        ("watch", error(403, "cannot watch"), "returned 403: cannot watch"),
        ("watch", Fault(body=event("ERROR", status(500, "etcd is away"))), "the watch failed with 500: etcd is away"),
        ("watch", Fault(body=b"\xff nonsense\n"), "cannot decode the API server's response"),
        ("watch", Fault(body=event("ADDED", {})), "cannot decode the API server's response"),
        ("watch", Fault(body=ADDED[:-9], then="cut"), "connection to the API server failed"),
    ],
)
def test_bad_response_is_reported_and_removes_nothing(
    api: ApiServer, mirror: Mirror, kind: RequestKind, fault: Fault, text: str
) -> None:
    check_fault(api, mirror, kind, fault, text)


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        ("list", Fault(0, then="hang")),
        ("list", Fault(body=b" ", then="repeat")),
        ("watch", Fault(then="hang")),
        ("watch", Fault(body=bookmark("services", 3), then="repeat")),
    ],
)
def test_hung_server_is_detected(
    api: ApiServer, monkeypatch: pytest.MonkeyPatch, kind: RequestKind, fault: Fault
) -> None:
    if kind == "list":
        monkeypatch.setattr(client, "PAGE_S_MAX", 0.5)
    with running_mirror(ApiConfig(api.url)) as mirror:
        mirror.wait_for(*NAMES)
        monkeypatch.setattr(client, "WATCH_GRACE_S", 0.5 - reflector.WATCH_S)
        check_fault(api, mirror, kind, fault, "timed out")


@pytest.mark.parametrize(
    ("kind", "code", "text"),
    [("list", 200, "a list page exceeds"), ("watch", 200, "a watch event exceeds"), ("list", 500, "response exceeds")],
)
def test_endless_response_is_cut_off(
    api: ApiServer, mirror: Mirror, monkeypatch: pytest.MonkeyPatch, kind: RequestKind, code: int, text: str
) -> None:
    monkeypatch.setattr(limits, "KUBERNETES_PAGE_BYTES_MAX", 10_000)
    monkeypatch.setattr(limits, "KUBERNETES_LINE_BYTES_MAX", 10_000)
    check_fault(api, mirror, kind, Fault(code, b"x" * 6000, "repeat"), text)


@pytest.mark.parametrize(
    "fault",
    [error(410, "expired"), Fault(body=event("ERROR", status(410, "expired"))), Fault(), Fault(body=ADDED[:-9])],
    ids=["status 410", "event 410", "early end", "end inside an event"],
)
def test_expired_or_short_watch_causes_a_list_and_no_error(api: ApiServer, mirror: Mirror, fault: Fault) -> None:
    api.faults["watch"] = fault
    api.end_watches()
    eventually(lambda: api.requests.count("watch") >= 2, WAIT_S)
    api.delete("services", "a")
    mirror.wait_for("b", "c")
    assert (mirror.messages, mirror.status.errors) == ([], 0)
    assert "watch watch" not in " ".join(api.requests)


def test_repeated_error_is_logged_once_and_counted(api: ApiServer, mirror: Mirror) -> None:
    api.faults["list"] = error(403, "forbidden")
    api.end_watches()
    eventually(lambda: mirror.status.errors >= 3, WAIT_S)
    assert len(mirror.messages) == 1
    assert (mirror.status.connected, mirror.status.forbidden) == (False, True)
    assert mirror.status.error == "the API server returned 403: forbidden"
    api.faults.clear()
    mirror.wait_for(*NAMES)
    assert (mirror.status.forbidden, mirror.status.error, mirror.status.lists) == (False, "", 2)


def test_undecodable_object_does_not_block_others(api: ApiServer, mirror: Mirror) -> None:
    api.service("b", ports="eighty")
    api.service("d")
    mirror.wait_for("a", "c", "d")
    assert (mirror.status.lists, mirror.status.skipped) == (1, 1)
    assert "services: skipping default/b, which cannot be decoded: Expected `array" in mirror.messages[0]
    api.put("services", {"metadata": {"name": "c", "labels": {"number": 1}}})  # the client rejects this event itself
    api.service("e")
    mirror.wait_for("a", "d", "e")


def test_bookmarks_count_as_success_and_are_not_objects(mirror: Mirror) -> None:
    before = mirror.status.last_success
    eventually(lambda: mirror.status.last_success != before, WAIT_S)
    assert (mirror.messages, set(mirror.objects), mirror.status.lists) == ([], set(NAMES), 1)


def test_read_service_raises_one_kind_of_error(api: ApiServer) -> None:
    api.faults["list"] = Fault(body=b"[]")
    with pytest.raises(ApiServerError, match="cannot decode"):
        reflector.read_service(ApiConfig(api.url), "default", "a")
    assert api.requests == ["list"]


def test_error_responses_remove_nothing_from_dns(api: ApiServer, node: Node, tmp_path: Path) -> None:
    ttl_s = 3
    api.service("stay", clusterIP="None")
    api.slice("stay", pod("stay-0", "10.1.3.7"))
    sync = SyncProcess(tmp_path / "sync.log", "--api", api.url, "--server", node.url, "--ttl", str(ttl_s))
    try:
        wait_for_dns(node, "stay.default", "10.1.3.7")
        api.faults["list"] = error(503, "unavailable")
        api.end_watches()
        sync.wait_for_log("the API server returned 503: unavailable; keeping the last known state")
        throughout(lambda: node.query("stay.default").addresses == ["10.1.3.7"], ttl_s + 1)  # the lease is renewed
        api.slice("stay", pod("stay-1", "10.1.3.8"))
        api.faults.clear()
        wait_for_dns(node, "stay.default", "10.1.3.8")
    finally:
        sync.kill()


def test_export_logs_each_reason_once_per_outage(api: ApiServer, node: Node, tmp_path: Path) -> None:
    address = f"{HOST}:{free_port()}"

    def readiness() -> str:
        return request(f"http://{address}", "GET", "/readyz").body.decode()

    def fail(reason: str) -> None:
        api.faults["list"] = error(503, reason)
        api.end_watches()
        eventually(lambda: f"watch services: the API server returned 503: {reason}" in readiness(), WAIT_S, reason)

    def logged(reason: str) -> int:
        return sync.log.read_text().count(f"synced: cannot watch services: the API server returned 503: {reason}")

    options = "--api", api.url, "--server", node.url, "--export", "empty", "--no-import", "--listen", address
    sync = SyncProcess(tmp_path / "log", *options)
    try:
        for reason in ("reset", "closed", "reset", "closed"):
            fail(reason)
        assert (logged("reset"), logged("closed")) == (1, 1)
        api.faults.clear()
        eventually(lambda: readiness() == "ok\n", WAIT_S, "the end of the outage")
        fail("reset")
        assert logged("reset") == 2
    finally:
        sync.kill()
