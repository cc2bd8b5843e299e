"""The web UI in a real Chromium, with a few services and with 10,000 instances.

``pytest -s`` prints the measured times. Their limits are ten times the goals.
"""

import os
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.command import Meta, Register, StartHistory, encode
from discovery.base.model import Instance, Port
from discovery.base.reserved_keys import service_addresses
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node, running_node
from harness.cluster.processes import freeze
from harness.cluster.requirements import require_npm
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.system

SERVICES, EACH = 100, 100
LIVE_S_MAX = 10.0  # the goal is 1 s
FRAME_MS_MAX = 160  # of processor time; the goal is 16 ms, a frame at 60 a second
WAIT_MS = 30_000
HOSTILE = [
    "<img src=x onerror=\"document.title='taken'\">",
    "<script>document.title='taken'</script>",
    '"><svg onload=alert(1)>',
    "javascript:alert(1)",
    "a\u202eb\u0000c\u0007d\u2028e",
    "\u1e9e" * 255,
]


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """Most of these tests use the UI without signing in."""
    return open_node


def large_backup() -> bytes:
    """Return a backup with all instances. Restoring it is faster than registering each one."""
    store = Store()
    commands: list[Any] = [StartHistory("many")]
    for number in range(SERVICES * EACH):
        service, id = f"s{number % SERVICES:02}", f"i{number // SERVICES}"
        address = f"10.1.{number // 250}.{number % 250 + 1}"
        instance = Instance("many", service, id, (address,), (Port("http", 8080, "tcp"),))
        commands.append(Register(instance, True, 3_600_000, True, 0, 0, number + 1))
    for index, command in enumerate(commands, 1):
        store.apply(encode(command), Meta(index, 1, 1_700_000_000_000))
    snapshot = store.snapshot()
    head = backup.header(snapshot, version="1", node="n1", zone="cluster.local", time_ms=1_700_000_000_000)
    return b"".join(backup.write(snapshot, head))


@pytest.fixture(scope="module")
def large_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with 10,000 instances."""
    with running_node(tmp_path_factory.mktemp("large")) as node:
        response = node.request("PUT", "snapshot", large_backup(), timeout_s=60)
        assert response.status == 200, response.body
        yield node


@pytest.fixture
def page(blank_page: Any, node: Node) -> Any:
    """The web UI after it has loaded the registry."""
    blank_page.goto(f"{node.url}/")
    blank_page.locator("#table .row").first.wait_for()
    return blank_page


@pytest.fixture
def large_page(blank_page: Any, large_node: Node) -> Any:
    """The web UI with 10,000 instances. Its tests measure speed, so it has its animations."""
    blank_page.emulate_media(reduced_motion="no-preference")
    blank_page.goto(f"{large_node.url}/")
    blank_page.locator("#summary", has_text="All 10,").wait_for()
    return blank_page


def row(page: Any, id: str) -> Any:
    return page.locator(f"#table .row:has(.name:text-is('{id}'))")


@pytest.mark.long
def test_registration_and_expiry_appear_live_among_10000_instances(large_page: Any, large_node: Node) -> None:
    service = "live"
    large_page.evaluate(f"location.hash = 'default/{service}'")
    started = time.monotonic()
    large_node.register(service, "live-0", "10.0.0.7", ports={"http": 8080}, ttl=1)
    row(large_page, "live-0").wait_for()
    delay_s = time.monotonic() - started
    large_page.locator("#table .dead", has_text="no heartbeat for").wait_for()
    events = large_node.request("GET", f"events?service={service}").json()["events"]
    assert [event["kind"] for event in events] == ["registered", "expired"]
    large_page.locator("#events .failure", has_text="live-0 expired").wait_for()
    print(f"seen after {delay_s:.3f} s")
    assert delay_s < LIVE_S_MAX
    large_node.register(service, "live-0", "10.0.0.7", ttl=None)
    large_page.locator("#table .instance", has_text="no expiry").wait_for()
    large_page.locator("#table .dead").wait_for(state="detached")


def test_drain_and_deregister_require_confirmation(page: Any, node: Node) -> None:
    check = {"type": "http", "path": "/healthz", "interval": "60s"}
    response = node.register("web", "web-0", "127.0.0.1", ports={"http": node.http_port}, ttl=3600, checks=[check])
    assert response.status == 201, response.body
    page.evaluate("location.hash = 'default/web'")
    row(page, "web-0").click()
    page.locator("#instance-facts", has_text=f"http 127.0.0.1:{node.http_port}/healthz every 60 s").wait_for()
    page.get_by_role("button", name="Drain…").click()
    page.get_by_role("button", name="Cancel").click()
    assert node.query("web.default").addresses == ["127.0.0.1"]
    page.get_by_role("button", name="Drain…").click()
    page.get_by_role("button", name="Drain", exact=True).click()
    page.locator("#toast", has_text="web-0 is draining").wait_for()
    lease = response.json()["lease"]["id"]  # the instance's own client cannot end an operator's drain
    node.request("PUT", f"namespaces/default/services/web/instances/web-0/status?lease={lease}", {"status": "ready"})
    assert node.query("web.default").addresses == []
    page.get_by_role("button", name="End drain…").click()
    page.get_by_role("button", name="End drain", exact=True).click()
    page.locator("#instance-state[data-state=good]").wait_for()
    assert node.query("web.default").addresses == ["127.0.0.1"]
    page.get_by_role("button", name="Deregister…").click()
    page.get_by_role("button", name="Deregister", exact=True).click()
    page.locator("#empty").wait_for()
    assert node.request("GET", "namespaces/default/services/web/instances/web-0").status == 404


def test_action_does_not_affect_a_replacement_instance(page: Any, node: Node) -> None:
    node.register("db", "db-0", "10.0.0.9", ttl=3600)
    page.evaluate("location.hash = 'default/db'")
    row(page, "db-0").click()
    page.get_by_role("button", name="Deregister…").click()
    page.locator("#change-effect", has_text="10.0.0.9").wait_for()
    page.context.set_offline(True)  # so that the page cannot learn of the replacement
    node.register("db", "db-0", "10.0.0.10", ttl=3600)
    page.get_by_role("button", name="Deregister", exact=True).click()
    page.locator("#change-error", has_text="nothing was changed").wait_for()
    page.context.set_offline(False)
    assert node.query("db.default").addresses == ["10.0.0.10"]
    page.expected_errors.append("ERR_INTERNET_DISCONNECTED")


@pytest.mark.parametrize("action", ["Drain", "Deregister"])
def test_action_does_not_affect_a_replacement_without_a_lease(page: Any, node: Node, action: str) -> None:
    id = f"{action.lower()}-0"
    node.register("lasting", id, "10.0.0.9", ttl=None)
    page.evaluate("location.hash = 'default/lasting'")
    row(page, id).click()
    page.get_by_role("button", name=f"{action}…").click()
    page.locator("#change-effect", has_text="10.0.0.9").wait_for()
    node.register("lasting", id, "10.0.0.10", ttl=None)
    page.get_by_role("button", name=action, exact=True).click()
    page.locator("#change-conflict", has_text="has changed in the meantime").wait_for()
    assert node.query("lasting.default").addresses == ["10.0.0.10"]
    page.locator("#change-effect", has_text="10.0.0.10").wait_for()
    page.get_by_role("button", name=action, exact=True).click()
    page.locator("#toast", has_text=f"{id} is d").wait_for()
    assert node.query("lasting.default").addresses == []


def test_instance_that_awaits_an_operator_is_returned_to_service(page: Any, node: Node) -> None:
    node.register("staged", "staged-0", "10.0.0.9", status="not_ready", ttl=None)
    page.evaluate("location.hash = 'default/staged?instance=default/staged/staged-0'")
    page.get_by_role("button", name="Return to service…").click()
    page.get_by_role("button", name="Return to service", exact=True).click()
    page.locator("#toast", has_text="staged-0 is back in service").wait_for()
    assert node.query("staged.default").addresses == ["10.0.0.9"]


def ui_status(page: Any, cluster: dict[str, Any], stale_ms: int) -> list[str]:
    """Return the connection state and the alert text that the UI displays for a cluster status."""
    status = {"members": [], "braked": 0} | cluster
    result: list[str] = page.evaluate(
        """async ([status, staleMs]) => {
            const [{ Cluster }, { stateOf }, { node }] =
                await Promise.all(["cluster", "status", "api"].map((name) => import(`/ui/${name}.js`)));
            const cluster = Object.assign(new Cluster(null), { status });
            node.staleMs = staleMs;
            return [stateOf({ live: true }, { synced: true }, cluster), cluster.warning];
        }""",
        [status, stale_ms],
    )
    return result


@pytest.mark.long
def test_removed_node_is_no_failure(blank_page: Any, cluster: Cluster) -> None:
    page, leader, lost = blank_page, cluster.leader(), cluster.followers()[0]
    page.goto(f"{leader.url}/ui")
    row(page, lost.id).wait_for()
    lost.kill()
    page.locator("#summary", has_text="1 failed").wait_for(timeout=2 * WAIT_MS)
    assert leader.request("DELETE", f"cluster/members/{lost.id}").status == 204
    page.locator("#summary", has_text="failed").wait_for(state="detached")
    page.locator("#table .dead, #events .failure").first.wait_for(state="detached")  # the members are polled
    page.goto("about:blank")


def test_active_brake_is_reported_but_not_as_stale(page: Any) -> None:
    state, sentence = ui_status(page, {"leader": "n1", "braked": 2}, 0)
    assert (state, sentence[:31]) == ("live", "2 instances missed their heartb")
    state, sentence = ui_status(page, {"leader": None, "node": "w1"}, 0)  # the rest of the cluster may be well
    assert (state, sentence[:32]) == ("stale", "w1 has no contact with a leader.")
    assert ui_status(page, {"leader": "n1"}, 2001)[0] == "stale"
    assert ui_status(page, {"leader": "n1"}, 0) == ["live", ""]


def test_alert_text_does_not_change_over_time(page: Any) -> None:
    """A screen reader announces the alert again whenever it changes."""
    assert page.locator("#notice").get_attribute("role") == "alert"
    assert ui_status(page, {"leader": None}, 8000) == ui_status(page, {"leader": None}, 10_000)


def test_token_field_rejects_non_ascii_input(page: Any) -> None:
    page.locator("#token").click()
    page.locator("#token-field").fill("abc…def")  # as copied from a program that truncates long text
    page.keyboard.press("Enter")
    page.locator("#token-field:invalid").wait_for()
    assert page.evaluate("sessionStorage.length") == 0
    page.locator("#token-field").fill(" abc-def ")
    page.locator("#token-field:valid").wait_for()


def overflowing_elements(page: Any) -> list[str]:
    """Return the elements that overflow horizontally, at desktop or phone width."""
    overflowing = []
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 800})
        for element in ("document.documentElement", "document.getElementById('instance-dialog')"):
            if page.evaluate(f"{element}.scrollWidth > {element}.clientWidth"):
                overflowing.append(f"{element} at {width}")
    return overflowing


def test_hostile_instance_fields_are_rendered_as_text(page: Any, node: Node) -> None:
    meta = {f"{number}{text[:100]}": text * 2 for number, text in enumerate(HOSTILE)} | {
        f"k{n}": "<b>" * 341 for n in range(50)
    }
    response = node.register("evil", "evil-0", "10.0.0.66", tags=[text[:255] for text in HOSTILE], meta=meta, ttl=None)
    assert response.status == 201, response.body
    node.request(
        "DELETE", "namespaces/default/services/evil/instances/evil-0?reason=container_died&detail=%3Cimg%20src=x%3E"
    )
    node.register("evil", "evil-0", "10.0.0.66", tags=[text[:255] for text in HOSTILE], meta=meta, ttl=None)
    node.register("evil", "x" * 128, "2001:db8:1111:2222:3333:4444:5555:6666", ttl=None)
    page.evaluate("location.hash = 'default/evil'")
    page.locator("#events .failure", has_text="<img src=x>").wait_for()
    row(page, "x" * 128).click()
    assert overflowing_elements(page) == []
    page.keyboard.press("Escape")
    page.locator("#find").fill("onerror")
    row(page, "evil-0").click()
    facts = page.locator("#instance-facts")
    assert HOSTILE[0] in facts.inner_text()
    assert "a\\u{202e}b\\u{0}c\\u{7}d\\u{2028}e" in facts.inner_text()
    assert page.title() == "discovery"
    assert (
        page.evaluate(
            "document.querySelectorAll('main img, main script, main svg, dialog img, dialog script, dialog b').length"
        )
        == 0
    )
    assert overflowing_elements(page) == []


def test_hostile_keys_and_values_are_rendered_as_text(page: Any, node: Node) -> None:
    name = "<img src=x onerror=alert(1)>"
    assert node.request("PUT", "kv/%3Cimg%20src=x%20onerror=alert(1)%3E", HOSTILE[0].encode() * 2000).status == 200
    node.request("PUT", "kv/binary%20%E2%80%AE", bytes(range(256)) * 400)
    page.get_by_role("link", name="Keys").click()
    page.locator("#keys .key", has_text=name).click()
    page.locator("#key-value", has_text=HOSTILE[0] * 3).wait_for()
    page.keyboard.press("Escape")
    page.locator("#find").fill("binary")
    page.locator("#keys .key", has_text="binary \\u{202e}").click()
    page.locator("#key-value", has_text="00 01 02 03").wait_for()
    page.keyboard.press("Escape")
    page.locator("#find").fill("../../healthz")
    page.locator("#keys-summary", has_text="No key starts with").wait_for()
    assert page.evaluate("document.querySelectorAll('main img, dialog img').length") == 0
    page.get_by_role("link", name="Services").click()
    page.locator("#table .row").first.wait_for()


@pytest.mark.long
def test_hosts_page_lists_agents_and_renders_their_metadata_as_text(page: Any, node: Node) -> None:
    edge = {"name": "web-7", "address": "10.0.0.7", "role": "edge", "meta": {"rack": HOSTILE[0]}}
    assert node.request("PUT", "agents/web-7", edge).status == 200
    page.get_by_role("link", name="Hosts").click()
    page.locator("#hosts .host", has_text="n1").get_by_text("in sync").wait_for()
    page.locator("#hosts .host", has_text=f"rack={HOSTILE[0]}").wait_for()
    assert page.evaluate("document.querySelectorAll('main img').length") == 0
    page.locator("#find").fill("10.0.0.7 edge")
    page.locator("#hosts .host", has_text="n1").wait_for(state="hidden")
    page.locator("#hosts .host[data-state=bad]", has_text="failed").wait_for()  # it never renews its lease


@pytest.mark.long
def test_search_among_10000_instances_renders_few_rows(large_page: Any) -> None:
    assert large_page.locator("#table .row").count() < 60
    started = time.monotonic()
    large_page.keyboard.press("/")
    large_page.keyboard.type("10.1.33.7 s")
    large_page.locator("#table .instance").first.wait_for()
    eventually(lambda: large_page.locator("#table .instance").count() < 12, 30, "the search results")
    print(f"found after {time.monotonic() - started:.3f} s")
    large_page.keyboard.press("Tab")


@pytest.mark.long
def test_selection_is_requested_only_for_the_visible_rows(large_page: Any, large_node: Node) -> None:
    page, path, urls = large_page, "namespaces/many/services/s07", []
    page.on("request", lambda request: urls.append(request.url))
    large_node.request("PUT", path, {"use_weight": True})
    try:
        page.goto(f"{large_node.url}/ui#many/s07")
        row(page, "i0").locator(".share", has_text="1%").wait_for()
        row(page, "i0").press("End")
        row(page, "i99").locator(".share", has_text="1%").wait_for()
    finally:
        large_node.request("DELETE", path)
    requests = [url for url in urls if "/selection" in url]
    assert requests
    assert all("limit=1&" in url and url.count(",") < EACH / 2 for url in requests)


@pytest.mark.long
def test_keyboard_navigation(large_page: Any) -> None:
    large_page.evaluate("location.hash = '%'")  # a truncated link
    large_page.locator("#empty", has_text="Nothing to show").wait_for()
    large_page.evaluate("location.hash = 'many/s07'")
    row(large_page, "i0").wait_for()
    large_page.locator("#table [tabindex='0']").focus()
    large_page.keyboard.press("End")
    assert large_page.evaluate("document.activeElement.querySelector('.name').textContent") == "i99"
    large_page.keyboard.press("ArrowUp")
    large_page.keyboard.press("Enter")
    large_page.get_by_role("heading", name="i98").wait_for()
    large_page.keyboard.press("Escape")
    assert large_page.evaluate("document.activeElement.querySelector('.name').textContent") == "i98"


@pytest.mark.long
def test_page_keeps_up_with_300_changes(large_page: Any, large_node: Node) -> None:
    """The frame time is measured in CPU time, which does not grow on a busy machine."""
    session = large_page.context.new_cdp_session(large_page)
    session.send("Performance.enable", {"timeDomain": "threadTicks"})

    def spent_ms() -> float:
        return next(
            item["value"] * 1000
            for item in session.send("Performance.getMetrics")["metrics"]
            if item["name"] == "TaskDuration"
        )

    large_page.evaluate("""() => {
        window.frames_drawn = 0;
        const next = () => { window.frames_drawn += 1; requestAnimationFrame(next); };
        requestAnimationFrame(next);
    }""")
    before_ms = spent_ms()
    for number in range(300):
        large_node.register("burst", f"burst-{number}", "10.0.1.1", ttl=None)
    large_page.locator("#services .entry", has_text="burst").locator(".size", has_text="300").wait_for()
    frame_ms = (spent_ms() - before_ms) / large_page.evaluate("window.frames_drawn")
    print(f"{frame_ms:.1f} ms of processor time a frame")
    assert frame_ms < FRAME_MS_MAX


@pytest.mark.long
def test_hidden_tab_closes_its_watch_and_catches_up(page: Any, node: Node) -> None:
    def hide(hidden: bool) -> None:
        page.evaluate(f"""() => {{
            Object.defineProperty(document, "hidden", {{ value: {str(hidden).lower()}, configurable: true }});
            document.dispatchEvent(new Event("visibilitychange"));
        }}""")

    def watches() -> int:
        text = node.request("GET", "/metrics").body.decode()
        return int(float(text.partition("\ndiscovery_http_watches ")[2].split()[0]))

    node.register("seen", "left", "10.0.3.1", ttl=None)
    page.locator("#services .entry", has_text="seen").wait_for()
    assert watches() == 1
    hide(True)
    eventually(lambda: watches() == 0, WAIT_MS / 1000, "no watch")
    node.request("DELETE", "namespaces/default/services/seen/instances/left")
    node.register("unseen", "came", "10.0.3.2", ttl=None)
    hide(False)
    page.locator("#services .entry", has_text="unseen").wait_for()
    assert page.locator("#services .entry .name:text-is('seen')").count() == 0


def test_node_outage_is_reported_and_ui_reconnects(page: Any, node: Node) -> None:
    freeze(node.supervisor)  # so that the node is not restarted before the page reports the outage
    try:
        node.kill_node_process()
        page.locator("#notice", has_text="n1 is not responding").wait_for()
        assert page.locator("#cluster .node").all_inner_texts() == ["n1 not responding"]
    finally:
        os.kill(node.supervisor, signal.SIGCONT)
    page.locator("#live[data-state=live]").wait_for()
    node.register("after", "after-0", "10.0.2.1", ttl=None)
    page.locator("#services .entry", has_text="after").wait_for()
    page.expected_errors.append("Failed to load resource")


@pytest.mark.parametrize(
    ("width", "scheme"),
    [(1280, "dark"), *(pytest.param(width, "light", marks=pytest.mark.long) for width in (1280, 390))],
)
def test_axe_finds_no_accessibility_violation(page: Any, node: Node, width: int, scheme: str) -> None:
    axe = Path(require_npm("axe-core/axe.min.js")).read_text()
    node.register("shown", "shown-0", "10.0.0.7", tags=["v2"], meta={"version": "2"}, ttl=3600)
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
    page.evaluate("location.hash = 'default/shown'")
    row(page, "shown-0").wait_for()
    page.evaluate(axe)

    def violations() -> list[str]:
        result = page.evaluate("axe.run().then((results) => results.violations)")
        return [f"{item['id']}: {each['html']} {each['failureSummary']}" for item in result for each in item["nodes"]]

    assert violations() == []
    row(page, "shown-0").click()
    assert violations() == []
    page.get_by_role("button", name="Deregister…").click()
    assert violations() == []
    node.request("PUT", "kv/config", b"1")
    page.goto(f"{node.url}/ui#/keys")
    page.reload()
    page.locator("#keys .key").first.wait_for()
    page.evaluate(axe)
    assert violations() == []


@pytest.mark.long
def test_token_prompt_names_the_missing_permission(blank_page: Any, tmp_path: Path) -> None:
    page = blank_page
    with running_node(tmp_path, options=["--http-anonymous", "none"]) as node:
        for service in ("web", "db"):
            path = f"namespaces/shop/services/{service}/instances/{service}-0"
            node.request("PUT", path, {"address": "10.0.0.7", "ttl": 3600}, headers=node.operator)
        tokens = {
            name: node.create_token(name, rule)
            for name, rule in {"reader": "read:shop", "owner": "register:shop/web"}.items()
        }

        def use(token: str) -> None:
            page.locator("#token-field").fill(token)
            page.keyboard.press("Enter")

        page.goto(f"{node.url}/ui")
        page.locator("#notice", has_text="permission to read everything").get_by_role("button").click()
        use(tokens["reader"])
        row(page, "db-0").wait_for()
        row(page, "web-0").click()
        page.get_by_role("button", name="Drain…", disabled=True).wait_for()
        refusal = page.locator(".refusal", has_text="does not have the permission “register” on the service shop/web")
        refusal.get_by_role("button", name="Use another token…").click()
        use(tokens["owner"])
        page.get_by_role("button", name="Drain…").click()
        page.get_by_role("button", name="Drain", exact=True).click()
        page.locator("#toast", has_text="web-0 is draining").wait_for()
        page.keyboard.press("Escape")
        row(page, "db-0").wait_for(state="detached")
        assert page.evaluate("localStorage.length + document.cookie.length") == 0
        page.locator("#token", has_text="owner").click()
        use(node.create_token("two", "read:shop/db", "read:shop/web"))
        page.locator("#summary", has_text="shop/db: 1 instance is ready").wait_for()
        page.goto(f"{node.url}/ui#shop/web")  # a link selects the scope
        page.locator("#summary", has_text="shop/web: 0 of 1 instance is ready").wait_for()
        assert page.locator("#down").inner_text() == ""  # a drain is no outage
        page.goto("about:blank")
    page.expected_errors.append("Failed to load resource: the server responded")


@pytest.mark.long
def test_ui_and_command_line_show_a_closed_port(page: Any, node: Node) -> None:
    node.register("marked", "open", "127.0.0.2", ttl=None)
    page.evaluate("location.hash = 'default/marked'")
    status = row(page, "closing").locator(".status")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        node.register("marked", "closing", "127.0.0.1", ports={"http": listener.getsockname()[1]}, ttl=None)
        throughout(lambda: status.inner_text() == "ready", 2, "no mark while the host sees the listening port")

    status.filter(has_text="suspect").wait_for()
    assert "its port has closed" in row(page, "closing").inner_text()
    row(page, "closing").click()
    page.locator("#instance-facts", has_text="It gets no traffic while others can take it").wait_for()
    assert "is suspect, because its port has closed" in run_cli("instances", "marked", "--server", node.url).stdout
    assert run_cli("resolve", "marked", "--server", node.url).stdout.split()[4:] == ["127.0.0.2"]
    page.keyboard.press("Escape")
    page.locator("#events .event", has_text="its port has closed").wait_for()

    page.locator("#summary", has_text="1 critical").wait_for()
    assert row(page, "closing").get_attribute("data-status") == "critical"
    node.request("DELETE", "namespaces/default/services/marked/instances/open")
    page.locator("#down", has_text="No ready instance in marked").wait_for()


def test_failed_container_is_shown_and_found_by_its_name(page: Any, node: Node) -> None:
    meta = {"container.name": "blog-db-1", "container.cluster_address": "10.210.7.2"}
    node.register("died", "9c81d07f3a2b", "172.17.0.2", ttl=None, meta=meta)
    node.request("DELETE", "namespaces/default/services/died/instances/9c81d07f3a2b?reason=container_died")
    page.locator("#events .event", has_text="blog-db-1 died").wait_for()

    page.locator("#find").fill("10.210.7.2")
    row(page, "blog-db-1").get_by_text("10.210.7.2").click()

    page.locator("#instance-name", has_text="blog-db-1").wait_for()


def test_search_explains_an_unknown_status(page: Any) -> None:
    page.locator("#find").fill("status:broken")

    page.locator("#empty", has_text="“status:broken” is not a status").wait_for()


def test_focus_moves_to_the_next_row_when_its_row_is_removed(page: Any, node: Node) -> None:
    for id in ("first", "second", "third"):
        node.register("focused", id, "10.0.0.7", ttl=None)
    page.evaluate("location.hash = 'default/focused'")
    page.locator("#instances[aria-busy=false]", has=page.locator("h2:text-is('focused')")).wait_for()
    row(page, "first").focus()
    page.keyboard.press("ArrowDown")

    node.request("DELETE", "namespaces/default/services/focused/instances/second")

    page.locator("#table .row:focus", has_text="third").wait_for()


def test_container_is_shown_and_found_by_the_addresses_that_callers_see(page: Any, node: Node) -> None:
    for number, host in enumerate(("east", "west")):
        meta = {"container.name": "shop-web-1", "container.cluster_address": f"10.210.{number}.2"}
        node.register("boxed", f"3f2a9c81d07{number}", "172.17.0.2", ports={"http": 80}, ttl=None, host=host, meta=meta)
    node.register("boxed-too", "other", "10.0.0.7", ttl=None)
    row(page, "shop-web-1 · east").get_by_text("10.210.0.2:80").wait_for()
    row(page, "shop-web-1 · west").get_by_text("10.210.1.2:80").wait_for()

    key = service_addresses.key("default", "boxed")
    assert node.request("PUT", f"kv/{key}", b'{"address": "10.210.255.1"}').status == 200
    page.locator("#table .service", has_text="10.210.255.1").wait_for()

    page.locator("#find").fill("10.210.255.1")
    row(page, "other").wait_for(state="detached")
    row(page, "shop-web-1 · west").click()
    facts = page.locator("#instance-facts")
    facts.get_by_text("10.210.255.1").wait_for()
    facts.get_by_text("3f2a9c81d071", exact=True).wait_for()
    facts.get_by_text("172.17.0.2").wait_for()
