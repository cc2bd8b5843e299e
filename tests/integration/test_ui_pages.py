"""Hosts, keys, sessions, tokens, the audit trail and check results of the web UI, in a real Chromium."""

import base64
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base import limits
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import Node, running_node
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.serve("--locality", "eu/a")]

Audit = Callable[[str], None]
MARKUP = "<img src=x onerror=alert(1)>"
HOSTILE = f"{MARKUP}\u202e\x1b[31m"
ESCAPED = f"{MARKUP}\\u{{202e}}\\u{{1b}}[31m"
BOM = b"\xef\xbb\xbf"


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """Most of these tests use the UI without signing in."""
    return open_node


@pytest.fixture(scope="module", autouse=True)
def silent_agent(node: Node) -> None:
    """Register an agent that never renews its lease, and so fails while the first tests run."""
    agent = {"name": "web-7", "address": "127.0.0.7", "role": "edge", "meta": {"rack": MARKUP}}
    eventually(lambda: node.request("PUT", "agents/web-7", agent).status == 200, 30, "the agent's registration")


@pytest.fixture(scope="module")
def edge(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Edge]:
    with running_edge(tmp_path_factory.mktemp("edge"), [node.url]) as edge:
        yield edge


@pytest.fixture
def page(blank_page: Any) -> Any:
    return blank_page


def click(page: Any, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def forgive(page: Any, *statuses: int) -> None:
    """Allow the console lines that the browser writes for error responses with these statuses."""
    page.expected_errors.extend(f"status of {status}" for status in statuses)


def open_key(page: Any, server: Node, key: str) -> None:
    page.goto(f"{server.url}/ui#/keys")
    page.locator("#find").fill(key)
    page.locator("#keys .key").get_by_text(key.rpartition("/")[2], exact=True).click()
    page.locator("#key-facts", has_text="revision").wait_for()


def wait_for_texts(locator: Any, *expected: str) -> None:
    eventually(lambda: locator.all_inner_texts() == list(expected), 30, f"the texts {expected}")


def edit_key(page: Any, server: Node, key: str, text: str) -> None:
    """Open a key and type ``text`` at the end of its value."""
    open_key(page, server, key)
    click(page, "Edit")
    page.keyboard.press("Control+End")
    page.keyboard.insert_text(text)


def save(page: Any, label: str = "Save") -> None:
    click(page, label)
    page.locator("#key-dialog").wait_for(state="hidden")


def value(node: Node, key: str) -> bytes:
    response = node.request("GET", f"kv/{key}")
    assert response.status == 200, response.body
    return response.body


# Selection policies


def shares(page: Any, *expected: str) -> None:
    wait_for_texts(page.locator("#table .instance .share"), *expected)


def test_selection_is_displayed_and_follows_changes(page: Any, node: Node, audit: Audit) -> None:
    path = "namespaces/default/services/shop"
    members = [("eu/a", "v1", 0), ("eu/b", "v1", 0), ("us/a", HOSTILE, 0), ("eu/a", "v1", 1), ("eu/a", "v0", 0)]
    for number, (locality, tag, priority) in enumerate(members):
        fields = {"host": f"h{number}", "locality": locality, "tags": [tag], "priority": priority, "ttl": 600}
        assert (
            node.register("shop", f"shop-{number}", f"10.0.4.{number + 1}", ports={"http": 80}, **fields).status == 201
        )
    page.goto(f"{node.url}/ui#default/shop")
    page.locator("#table .instance").first.wait_for()
    assert page.locator("#policy").is_hidden()
    assert "Share" not in page.locator("#table").get_by_role("columnheader").all_inner_texts()
    policy = {"prefer": ["zone"], "use_priority": True, "split": {"v1": 90, HOSTILE: 10}}
    node.request("PUT", path, policy | {"aliases": ["*.store.cluster.local"]})
    shares(page, "90% · v1", "farther tier", f"10% · {ESCAPED}", "standby", "no share")
    text = page.locator("#policy").inner_text()
    assert all(part in text for part in ("n1 in eu/a", "*.store.cluster.local", f"10% to {ESCAPED}", "prefer zone"))
    assert page.locator("#table .instance .location").nth(1).inner_text() == "h1 · eu/b"
    audit("policy")
    node.request("PUT", f"{path}/instances/shop-0/status", {"status": "draining"})
    shares(page, "none", "90% · v1", f"10% · {ESCAPED}", "standby", "no share")
    page.goto(f"{node.url}/ui#")
    page.reload()
    page.locator("#find").fill("store.cluster eu/a")
    page.locator("#table .instance", has_text="shop-3").press("Enter")
    page.locator("#instance-facts", has_text="Not selected: it is a standby").wait_for()
    node.request("PUT", path, {})
    page.locator("#instance-facts dt", has_text="Selection").wait_for(state="detached")
    assert "eu/a" in page.locator("#instance-facts").inner_text()


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_callers_and_what_keeps_them_out_are_displayed(page: Any, node: Node, audit: Audit) -> None:
    def shows(text: str) -> str:
        page.locator("#policy", has_text=text).wait_for()
        return str(page.locator("#policy").inner_text())

    node.register("vault", "v-0", "10.0.7.1", ports={"mesh-http": 21000, "envoy-metrics": 9102}, ttl=None)
    page.goto(f"{node.url}/ui#default/vault")
    assert "Anyone" not in shows("discovery service set default/vault --allow-from CALLER")
    node.request("PUT", "namespaces/default/services/vault", {"allow_from": ["vault", "default/*", "wbe", "pos/*"]})
    assert "default/vault, default/*, default/wbe, pos/*" in shows("No service matches default/wbe, pos/*.")
    node.register("vault", "v-1", "10.0.7.2", ports={"http": 80}, ttl=None)
    node.register("vault", "v-0", "10.0.7.1", ports={"mesh-http": 21000, "http": 80}, status="draining", ttl=None)
    text = shows("No instance with a mesh port is ready")
    assert all(part in text for part in ("without a mesh port: v-1.", "beside the mesh ports of v-0."))
    audit("callers")
    node.request("DELETE", "namespaces/default/services/vault/instances/v-0")
    shows("No instance has a mesh port")
    page.locator("#service-callers").click()
    page.locator("#change-text").fill("ops/db")
    page.locator("#change-error", has_text="no instance has a sidecar").wait_for()
    assert page.locator("#change-save").is_disabled()
    page.locator("#change-cancel").click()
    node.request("PUT", "namespaces/default/services/vault", {"allow_from": []})
    page.locator("#policy").wait_for(state="hidden")


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_failover_syncs_and_mirrored_instances_are_displayed(page: Any, node: Node, audit: Audit) -> None:
    path, stale_key = "namespaces/default/services/roam", "kv/sync/cluster/east/stale"
    node.register("roam", "r-0", "10.0.6.1", status="not_ready", ttl=None)
    checks = [{"id": "disk", "name": HOSTILE, "status": "warning"}]
    mirror = {"sync": "cluster/east", "node": HOSTILE, "checks": checks}
    assert node.register("roam", "r-0", "10.1.6.1", "default@east", mirror=mirror, ttl=None).status == 201
    page.goto(f"{node.url}/ui#default/roam")
    page.locator("#policy", has_text="the service has no failover to east").wait_for()
    node.request("PUT", path, {"failover": ["east", "*"]})
    page.locator("#policy", has_text="the client gets those of the site east").wait_for()
    assert "fail over to east, then any other site" in page.locator("#policy").inner_text()
    shares(page, "none")  # not the share of the instance with the same ID at the other site
    node.request("PUT", stale_key, {"since": 1, "reason": HOSTILE})
    page.locator("#policy", has_text="That site is unreachable").wait_for()
    sync = page.locator("#syncs li", has_text="cluster/east stale since")
    assert sync.get_attribute("title") == ESCAPED
    places = page.locator("#services .place").all_inner_texts()
    assert places.index("system") < places.index("default@east")
    audit("failover")
    page.goto(f"{node.url}/ui#default@east/roam")
    page.locator("#table .instance", has_text="mirrored by cluster/east (stale)").press("Enter")
    page.locator("#instance-facts", has_text="can be changed only at its source").wait_for()
    assert {ESCAPED, f"warning: {ESCAPED}"} <= set(page.locator("#instance-facts dd").all_inner_texts())
    assert page.locator("#instance-actions button").count() == 0
    node.request("DELETE", stale_key)
    page.locator("#instance-facts", has_text="(stale)").wait_for(state="detached")


# Keys


def test_key_is_created_edited_and_deleted_through_an_edge(page: Any, node: Node, edge: Edge, audit: Audit) -> None:
    node.request("PUT", "kv/app/limits", b"{}")
    key, path = f"app/{MARKUP} 100%?#", "app/%3Cimg%20src=x%20onerror=alert(1)%3E%20100%25%3F%23"
    page.goto(f"{edge.url}/ui#/keys?q=app/")
    click(page, "New key…")
    page.get_by_label("Name", exact=True).first.fill(key)
    page.locator("#key-text").fill(f"Zürich\n{HOSTILE}")
    audit("key-new")
    save(page)
    assert value(node, path) == f"Zürich\n{HOSTILE}".encode()
    page.locator("#keys .key", has_text=MARKUP).wait_for()
    audit("keys")
    page.locator("#keys .key", has_text=MARKUP).click()
    wait_for_texts(page.locator("#key-value"), f"Zürich\n{ESCAPED}")
    audit("key")
    click(page, "Edit")
    page.locator("#key-text").fill("")
    save(page)
    assert value(node, path) == b""
    page.locator("#keys .key", has_text="0 bytes").click()
    click(page, "Delete…")
    click(page, "Cancel")
    assert value(node, path) == b""
    click(page, "Delete…")
    click(page, "Delete")
    page.locator("#keys .key", has_text=MARKUP).wait_for(state="detached")
    assert node.request("GET", f"kv/{path}").status == 404


@pytest.mark.parametrize(
    ("before", "added"),
    [
        pytest.param(b"a\r\nb\r\n", b"x\r\ny", id="crlf", marks=pytest.mark.long),
        pytest.param(BOM + b"a\r\n", b"x\r\ny", id="bom-crlf"),
        pytest.param(BOM + BOM + b"\n\t a \n", b"x\ny", id="two-boms", marks=pytest.mark.long),
        pytest.param("ü😀\u2028\x1b\n".encode() * 9000, b"x\ny", id="longer-than-the-preview", marks=pytest.mark.long),
        pytest.param(b'{"flags":1,"lock_index":0,"session":""}\n', b"x\ny", id="like-a-consul-header"),
    ],
)
def test_edit_preserves_every_other_byte(page: Any, node: Node, before: bytes, added: bytes) -> None:
    node.request("PUT", "kv/exact", before)
    edit_key(page, node, "exact", "x\ny")
    save(page)
    assert value(node, "exact") == before + added


@pytest.mark.long
def test_value_that_the_editor_would_change_is_read_only(page: Any, node: Node) -> None:
    cases = [(b"\xff\xfea", "binary"), (b"a\0b", "binary"), (b"a\r\nb\n", "mixed"), (b"a\rb", "CR line ends")]
    for number, (data, reason) in enumerate(cases):
        node.request("PUT", f"kv/fixed{number}", data)
        open_key(page, node, f"fixed{number}")
        assert reason in page.locator("#key-note").inner_text()
        assert page.locator("#key-actions button:visible").all_inner_texts() == ["Delete…"]
        page.keyboard.press("Escape")


def test_internal_keys_cannot_be_changed_or_created(page: Any, node: Node) -> None:
    open_key(page, node, "consul/node/n1")
    assert "read-only" in page.locator("#key-note").inner_text()
    assert page.locator("#key-dialog button:not(.close):visible").count() == 0
    page.keyboard.press("Escape")
    click(page, "New key…")
    page.locator("#key-field").fill("consul/node/forged")
    click(page, "Save")
    page.locator("#key-error", has_text="belong to the daemon").wait_for()
    assert node.request("GET", "kv/consul/node/forged").status == 404


def test_rejected_key_keeps_the_text(page: Any, node: Node) -> None:
    page.goto(f"{node.url}/ui#/keys")
    click(page, "New key…")
    page.locator("#key-field").fill("a/../b")
    page.locator("#key-text").fill("mine")
    click(page, "Save")
    page.locator("#key-error", has_text="The name must not have “.” or “..” between its slashes.").wait_for()
    page.locator("#key-field").fill("k" * (limits.KEY_BYTES_MAX + 1))
    click(page, "Save")
    page.locator("#key-error", has_text=f"The name has 513 bytes. The limit is {limits.KEY_BYTES_MAX}.").wait_for()
    assert page.locator("#key-text").input_value() == "mine"
    page.locator("#key-field").fill("large")
    page.locator("#key-text").evaluate(
        "(field, size) => field.value = 'ü '.repeat(size)", limits.VALUE_BYTES_MAX // 3 + 1
    )
    click(page, "Save")
    page.locator("#key-error", has_text=f"The limit is {limits.VALUE_BYTES_MAX:,}").wait_for()


def test_edit_keeps_the_lease_and_reports_its_end(page: Any, node: Node) -> None:
    lease = node.request("POST", "leases", {"ttl": 3600}).json()["id"]
    node.request("PUT", f"kv/leased?lease={lease}", b"a")
    edit_key(page, node, "leased", "b")
    save(page)
    response = node.request("GET", "kv/leased")
    assert (response.body, response.headers["x-key-lease"]) == (b"ab", lease)
    page.locator("#keys .key", has_text="2 bytes").wait_for()
    edit_key(page, node, "leased", "c")
    node.request("DELETE", f"leases/{lease}")
    click(page, "Save")
    page.locator("#key-conflict", has_text="it has no lease").wait_for()
    assert node.request("GET", "kv/leased").status == 404
    save(page, "Create again")
    assert value(node, "leased") == b"abc"


def test_edit_keeps_the_flags_and_lock_of_a_consul_key(page: Any, node: Node) -> None:
    session, flags = node.request("PUT", "/v1/session/create", {}).json()["ID"], 2**64 - 1
    assert node.request("PUT", f"/v1/kv/leader?acquire={session}&flags={flags}", b"a").json() is True
    edit_key(page, node, "leader", "b")
    assert page.locator("#key-text").input_value() == "ab"
    assert f"Consul flags {flags}" in page.locator("#key-facts").inner_text()
    save(page)
    [entry] = node.request("GET", "/v1/kv/leader").json()
    assert (entry["Flags"], entry["Session"], entry["LockIndex"]) == (flags, session, 1)
    assert base64.b64decode(entry["Value"]) == b"ab"
    page.locator("#keys .key", has_text="locked").click()
    page.locator("#key-lock").get_by_role("link", name=session).click()
    page.locator("#details-facts").get_by_role("link", name="leader").wait_for()
    click(page, "Destroy…")
    click(page, "Destroy")
    page.locator("#sessions-summary", has_text="There are no sessions").wait_for()
    assert "Session" not in node.request("GET", "/v1/kv/leader").json()[0]


def test_new_consul_key_is_read_back_exactly(page: Any, node: Node) -> None:
    text = '{"flags":7,"lock_index":0,"session":""}\nrest'
    page.goto(f"{node.url}/ui#/keys")
    click(page, "New key…")
    page.locator("#key-field").fill("50%25off")
    page.locator("#key-api").select_option("Consul")
    page.locator("#key-text").fill(text)
    save(page)
    assert node.request("GET", "/v1/kv/50%2525off?raw").body == text.encode()


@pytest.mark.long
def test_folders_of_both_apis_are_paged_and_in_the_url(page: Any, node: Node) -> None:
    stored = [f"{'consul/kv/' * (number % 2)}tree/many/{number:03}" for number in range(410)]
    stored += ["tree/same", "consul/kv/tree/same", "consul/kv/tree/50%25 &+/#?", "consul/says/web/x"]
    for start in range(0, len(stored), 100):
        puts = [{"put": {"key": key, "value_base64": "eA=="}} for key in stored[start : start + 100]]
        assert node.request("POST", "txn", {"then": puts}).status == 200
    names = page.locator("#keys .key .name")
    page.goto(f"{node.url}/ui#/keys")
    page.locator("#keys-summary", has_text="Internal records: consul/").wait_for()
    assert "consul/" not in names.all_inner_texts()
    names.get_by_text("tree/").click()
    wait_for_texts(names, "50% &+/", "many/", "same", "same")
    assert page.locator("#keys .key .api").all_inner_texts() == ["Consul", "native, Consul", "native", "Consul"]
    names.get_by_text("many/").click()
    names.get_by_text("000").click()
    page.locator("#key-name", has_text="tree/many/000").wait_for()
    page.go_back()
    page.locator("#key-dialog").wait_for(state="hidden")
    page.locator("#keys [tabindex='0']").press("End")
    names.get_by_text("398").wait_for()
    click(page, "Next")
    wait_for_texts(names, *map(str, range(399, 410)))
    page.go_back()
    page.go_back()
    names.get_by_text("50%").click()
    names.get_by_text("#?").click()
    page.reload()
    wait_for_texts(page.locator("#key-name, #key-value"), "tree/50% &+/#?", "x")
    assert page.locator("#find").input_value() == "tree/50% &+/"


@pytest.mark.long
def test_back_keeps_unsaved_text_and_dead_links_say_so(page: Any, node: Node) -> None:
    node.request("PUT", "kv/draft", b"a")
    edit_key(page, node, "draft", "b")
    page.go_back()
    page.locator("#key-error", has_text="unsaved changes").wait_for()
    save(page)
    assert value(node, "draft") == b"ab"
    page.goto(f"{node.url}/ui#/keys?open=gone")
    page.locator("#key-status", has_text="no such key").wait_for()
    page.goto(f"{node.url}/ui#/sessions?open=gone")
    page.locator("#toast", has_text="gone was not found").wait_for()
    forgive(page, 404)


@pytest.mark.long
def test_holder_of_a_native_lock_is_marked(page: Any, node: Node) -> None:
    leases = sorted((node.request("POST", "leases", {"ttl": 3600}).json()["id"] for _ in range(2)), reverse=True)
    for lease in leases:
        node.request("PUT", f"kv/locks/job/{lease}?lease={lease}", b"")
    page.goto(f"{node.url}/ui#/keys?q=locks/job/")
    wait_for_texts(page.locator("#keys .key .note"), "waits for the lock · on a lease", "holds the lock · on a lease")


def test_conflict_keeps_the_text_and_shows_the_current_value(page: Any, node: Node, audit: Audit) -> None:
    node.request("PUT", "kv/shared", b"workers = 4\n")
    edit_key(page, node, "shared", "mine")
    node.request("PUT", "kv/shared", b"theirs")
    page.locator("#keys .key", has_text="6 bytes").wait_for()  # the list was refreshed
    for _ in range(3):
        page.keyboard.press("Escape")
    page.locator("#key-dialog .close").click()
    page.locator("#key-error", has_text="unsaved changes").wait_for()
    click(page, "Save")
    page.locator("#key-conflict", has_text="has changed in the meantime").wait_for()
    assert page.locator("#key-value").inner_text() == "theirs"
    assert page.locator("#key-text").input_value() == "workers = 4\nmine"
    page.locator("#key-save").dispatch_event("click", {"detail": 2})  # the second half of a double click
    audit("key-conflict")
    assert value(node, "shared") == b"theirs"
    node.request("PUT", "kv/shared", b"again")
    click(page, "Overwrite")
    page.locator("#key-value", has_text="again").wait_for()
    save(page, "Overwrite")
    assert value(node, "shared") == b"workers = 4\nmine"


def test_create_and_delete_do_not_affect_an_unseen_value(page: Any, node: Node) -> None:
    node.request("PUT", "kv/taken", b"first")
    open_key(page, node, "taken")
    click(page, "Delete…")
    node.request("PUT", "kv/taken", b"second")
    click(page, "Delete")
    page.locator("#key-conflict", has_text="was not deleted").wait_for()
    assert page.locator("#key-value").inner_text() == "second"
    page.keyboard.press("Escape")
    click(page, "New key…")
    page.locator("#key-text").fill("mine")
    click(page, "Save")
    page.locator("#key-conflict", has_text="already exists").wait_for()
    page.locator("#key-field").fill("taken2")
    save(page)
    assert (value(node, "taken"), value(node, "taken2")) == (b"second", b"mine")


# Tokens


def test_token_is_created_shown_once_and_revoked_through_an_edge(
    page: Any, node: Node, edge: Edge, audit: Audit
) -> None:
    page.goto(f"{edge.url}/ui#/tokens")
    click(page, "New token…")
    page.locator("#create-name").fill("deploy")
    page.locator("#create-rules").fill("write")
    page.locator("#create-ttl").select_option(label="In 30 days")
    click(page, "Create")
    page.locator("#create-error", has_text="Rule 1 must be read, register or operate").wait_for()
    audit("token-new")
    page.locator("#create-rules").fill(f" register:default/web\n\nread:key:{MARKUP}\n")
    click(page, "Create")
    page.locator("#secret-dialog").wait_for()
    secret = page.locator("#secret").inner_text()
    page.keyboard.press("Escape")
    page.keyboard.press("Escape")
    audit("token-secret")
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    click(page, "Copy")
    page.locator("#secret-note", has_text="Copied").wait_for()
    assert page.evaluate("navigator.clipboard.readText()") == secret
    click(page, "Done")
    assert secret not in page.content() + page.url
    assert page.evaluate("localStorage.length + sessionStorage.length + document.cookie.length") == 0
    row = page.locator("#tokens .token", has_text=f"register:default/web · read:key:{MARKUP}")
    row.get_by_text("in 30 d").wait_for()
    audit("tokens")
    assert node.request("POST", "tokens/deploy/rotate", {"overlap": "1h"}).status == 200
    row.press("Enter")
    row.get_by_text("old secret ends in").wait_for()
    audit("token")
    click(page, "Revoke…")
    click(page, "Revoke")
    row.wait_for(state="detached")
    assert node.request("GET", "tokens").json()["tokens"] == []
    forgive(page, 400)


@pytest.mark.long
def test_audit_trail_is_filtered_and_paged_through_an_edge(page: Any, node: Node, edge: Edge) -> None:
    puts = [{"put": {"key": f"trail/{number:03}", "value_base64": ""}} for number in range(101)]
    node.request("POST", "txn", {"then": puts})
    node.request("PUT", "/v1/kv/trail/%3Cimg%20src=x%20onerror=alert(1)%3E", b"secret")
    names = page.locator("#audit .record .name")
    page.goto(f"{edge.url}/ui#/audit?q=trail/")
    names.first.click()
    page.locator("#details-facts", has_text=f"trail/{MARKUP}").wait_for()
    page.keyboard.press("Escape")
    assert "10,000" in page.locator("#audit-summary").inner_text()
    click(page, "Next")
    wait_for_texts(names, "trail/001", "trail/000")
    for label, text in (("Who", "nobody"), ("Since", "2999-01-01T00:00"), ("Until", "2000-01-01T00:00")):
        field = page.locator("#audit-filters").get_by_label(label)
        field.fill(text)
        field.blur()
        page.locator("#audit-summary", has_text="No record matches").wait_for()
        page.go_back()
        wait_for_texts(names, "trail/001", "trail/000")
        assert field.input_value() == ""
    page.get_by_label("Kind").select_option("token")
    page.locator("#audit-summary", has_text="No record matches").wait_for()


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_sessions_and_audit_trail_are_accessible(page: Any, node: Node, audit: Audit) -> None:
    session = node.request("PUT", "/v1/session/create", {"Name": MARKUP * 4}).json()["ID"]
    node.request("PUT", f"/v1/kv/held/{session}?acquire={session}", b"")
    for name, target in (("sessions", ".session"), ("audit", ".record"), ("keys?q=held/", ".key")):
        page.goto(f"{node.url}/ui#/{name}")
        page.locator(target).first.wait_for()
        audit(target[1:])
        page.locator(target).first.click()
        audit(f"{target[1:]}-dialog")
    assert page.locator("main img, dialog img").count() == 0
    node.request("PUT", f"/v1/session/destroy/{session}")


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_pages_name_the_missing_permission(page: Any, tmp_path: Path, audit: Audit) -> None:

    def use(token: str) -> None:
        page.locator("#token-field").fill(token)
        page.keyboard.press("Enter")

    with running_node(tmp_path, options=["--http-anonymous", "none"]) as node:
        operator = (node.data / "operator-token").read_text().strip()
        headers = {"Authorization": f"Bearer {operator}"}
        node.request("PUT", "kv/app/a", b"1", headers=headers)
        reader = node.request("POST", "tokens", {"name": "app", "allow": ["read:key:app/*"]}, headers=headers).json()
        page.goto(f"{node.url}/ui#/tokens")
        page.locator("#tokens-summary", has_text="needs a token with the rule “operate”").wait_for()
        page.get_by_role("button", name="New token…", disabled=True).wait_for()
        audit("tokens-denied")
        page.locator("#tokens-summary").get_by_role("button").click()
        use(reader["token"])
        wait_for_texts(page.locator("#token"), "app")
        open_key(page, node, "app/a")
        node.request("PUT", "kv/app/ab", b"", headers=headers)
        page.locator("#keys .key", has_text="ab").wait_for()  # the list is live although the watch is refused
        page.locator("#key-actions .refusal", has_text="does not have the permission").get_by_role("button").click()
        use(operator)
        click(page, "Edit")
        page.locator("#key-text").fill("12")
        save(page)
        assert node.request("GET", "kv/app/a", headers=headers).body == b"12"
        assert page.locator("#token").inner_text() == operator.partition(".")[0]
        page.get_by_role("link", name="Tokens").click()
        page.locator("#tokens .token", has_text="read:key:app/*").get_by_text("operator@n1").wait_for()
        click(page, "New token…")
        page.locator("#create-name").fill("viewer")
        page.locator("#create-rules").fill("read:key:app/*")
        click(page, "Create")
        page.locator("#secret-dialog").wait_for()
        bearer = {"Authorization": f"Bearer {page.locator('#secret').inner_text()}"}
        assert node.request("GET", "kv/app/a", headers=bearer).status == 200
        click(page, "Done")
        page.locator("#tokens .token", has_text="viewer").click()
        click(page, "Revoke…")
        click(page, "Revoke")
        page.locator("#toast", has_text="viewer is revoked").wait_for()
        assert node.request("GET", "kv/app/a", headers=bearer).status == 401
        page.goto("about:blank")
    forgive(page, 401, 403)


# Checks and hosts


def test_consul_name_and_check_output_are_shown_through_an_edge(
    page: Any, node: Node, edge: Edge, audit: Audit
) -> None:
    checks = [{"CheckID": id, "Name": id, "TTL": "1h", "Status": "passing"} for id in ("disk", "queue")]
    service = {"Name": "My_Service", "ID": "my-1", "Address": "127.0.0.9", "Port": 80, "Checks": checks}
    assert node.request("PUT", "/v1/agent/service/register", service).status == 200
    node.request("PUT", "/v1/agent/check/update/queue", {"Status": "critical", "Output": f"full {HOSTILE}\nline 2"})
    page.goto(f"{edge.url}/ui")
    page.locator("#find").fill("my_service")
    page.locator("#table .service", has_text="My_Service").wait_for()
    assert page.locator("#table .instance .about", has_text="queue: full").inner_text() == f"queue: full {ESCAPED}"
    page.locator("#summary .bad", has_text="critical").wait_for()
    assert "My_Service" in page.locator("#down").inner_text()
    page.locator("#find").fill("status:critical my_")
    page.locator("#show [data-show=warning]").click()
    page.locator("#empty", has_text="No check warns").wait_for()
    page.go_back()
    page.locator("#table .instance[data-status=critical]").click()
    assert page.url.endswith("#?q=status%3Acritical+my_&instance=default/my-service-b7067a67/my-1")
    page.reload()
    wait_for_texts(page.locator("#instance-actions button"), "Drain…", "Deregister…", "Change weight…")
    page.locator("#instance-checks .check").first.wait_for()
    first = page.locator("#instance-checks .check").first
    assert first.locator("b, .status, pre").all_inner_texts() == ["queue", "critical", f"full {ESCAPED}\nline 2"]
    audit("instance")
    node.request("PUT", "/v1/agent/check/update/queue", {"Status": "critical", "Output": "still full"})
    first.get_by_text("still full").wait_for()
    node.request("PUT", "/v1/agent/check/pass/queue")
    page.locator("#instance-checks [data-status=critical]").wait_for(state="detached")
    page.locator("#table .explained").wait_for(state="detached")


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_native_check_and_failure_are_under_their_headings(page: Any, node: Node, audit: Audit) -> None:
    check = {"type": "http", "path": "/missing", "interval": "1s"}
    node.register("web", "web-0", "127.0.0.1", ports={"http": node.http_port}, checks=[check])
    node.register("web", "web-1", "127.0.0.1", ttl=None)
    node.request("DELETE", "namespaces/default/services/web/instances/web-1?reason=container_died&detail=exit%20137")
    page.goto(f"{node.url}/ui")
    page.locator("#table .instance .about", has_text="http check: status 404").wait_for()
    headings, cells = page.locator("#table .head > *"), page.locator("#table .dead > *")
    texts = dict(zip(headings.all_inner_texts(), cells.all_inner_texts(), strict=True))
    assert (texts["Address"], texts["Status"]) == ("", "died")
    assert texts["Details"].endswith("ago: exit 137")
    lefts = "(all) => all.map((each) => Math.round(each.getBoundingClientRect().left))"
    assert cells.evaluate_all(lefts) == headings.evaluate_all(lefts)
    audit("services")
    page.locator("#table .instance", has_text="web-0").click()
    page.locator("#instance-checks [data-status=critical] pre", has_text="404").wait_for()


@pytest.mark.long
def test_condition_of_a_host_is_shown_with_its_remedy(page: Any, node: Node) -> None:
    registration = node.request("PUT", "agents/shop-1", {"address": "10.0.9.2"}).json()["registration"]
    condition = {"name": "engine", "what": f"cannot reach {MARKUP}", "remedy": "start the engine"}
    heartbeat = {"registration": registration, "revision": 0, "conditions": [condition]}
    assert node.request("PUT", "agents/shop-1/heartbeat", heartbeat).status == 204

    page.goto(f"{node.url}/ui#/hosts")
    page.locator("#hosts .host[data-state=bad]", has_text="needs attention: engine").click()

    page.locator("#host-facts", has_text="start the engine").wait_for()
    assert f"shop-1 cannot reach {MARKUP}" in page.locator("#host-facts").inner_text()


def test_failed_host_is_removed_through_an_edge(page: Any, node: Node, edge: Edge, audit: Audit) -> None:
    external = {"Node": "rds", "Address": "10.0.9.1", "Service": {"Service": "pg"}}
    assert node.request("PUT", "/v1/catalog/register", external).status == 200
    page.goto(f"{edge.url}/ui#/hosts")
    wait_for_texts(page.locator("#hosts .host[data-key=rds] :is(.role, .instances)"), "catalog", "1")
    page.locator("#hosts .host[data-state=bad]", has_text="web-7").wait_for()
    headings = page.locator("#hosts").get_by_role("columnheader").all_inner_texts()
    assert headings == ["Host", "Role", "Address", "Locality", "State", "Instances", "Version", "Metadata"]
    assert page.locator("#hosts .host[data-key=n1] .locality").inner_text() == "eu/a"
    audit("hosts")
    page.locator("#hosts .host[data-key=e1]").click()
    page.locator("#host-checks [data-status=passing]", has_text="Agent alive").wait_for()
    assert page.locator("#host-remove").is_hidden()
    page.keyboard.press("Escape")
    page.locator("#hosts .host", has_text="web-7").press("Enter")
    page.locator("#host-checks [data-status=critical]", has_text="Agent not live").wait_for()
    assert MARKUP in page.locator("#host-facts").inner_text()
    click(page, "Remove…")
    click(page, "Cancel")
    assert b"web-7" in node.request("GET", "agents").body
    click(page, "Remove…")
    click(page, "Remove")
    page.locator("#hosts .host", has_text="web-7").wait_for(state="detached")
    assert b"web-7" not in node.request("GET", "agents").body


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_instance_of_a_failed_host_names_the_host(page: Any, node: Node, tmp_path: Path, audit: Audit) -> None:
    with running_edge(tmp_path, [node.url], "e2") as edge:
        eventually(lambda: b'"e2"' in node.request("GET", "agents").body, 30, "the agent's registration")
        assert edge.request("PUT", "/v1/agent/service/register", {"Name": "mail", "Port": 25}).status == 200
    page.goto(f"{node.url}/ui#default/mail")
    page.locator("#table .instance .about", has_text="host e2 failed").wait_for()
    page.get_by_role("link", name="Hosts").click()
    page.locator("#hosts .host[data-key=e2]").click()
    page.locator("#host-checks [data-status=critical]").wait_for()
    assert "system/discovery" not in page.locator("#host-instances").inner_text()
    audit("host")
    page.locator("#host-instances li", has_text="critical").get_by_role("button", name="mail").click()
    page.locator("#instance-checks [data-status=critical]", has_text="check of the host").wait_for()
