"""The page in a real Chromium, of few services and of ten thousand instances: what one sees, does and must not fear.

Times are printed with ``-s``; their bounds are ten times the goals.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery import limits
from discovery.command import Meta, Register, StartHistory, encode
from discovery.model import Instance, Port
from discovery.store import Store
from discovery.store.snapshot import backup
from harness.cluster.nodes import Node, eventually
from harness.cluster.processes import freeze
from harness.cluster.requirements import require_npm, require_package, require_tool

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


def registry_of_many() -> bytes:
    """A backup that holds them all: restoring it is faster than registering each."""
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
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    node = Node("n1", tmp_path_factory.mktemp("ui"))
    try:
        yield node.start().wait_ready(60)
    finally:
        node.close()


@pytest.fixture(scope="module")
def crowd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that knows ten thousand instances."""
    node = Node("n1", tmp_path_factory.mktemp("crowd"))
    try:
        node.start().wait_ready(60)
        answer = node.request("PUT", "snapshot", registry_of_many(), timeout_s=60)
        assert answer.status == 200, answer.body
        yield node
    finally:
        node.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """Debian's Chromium; Playwright's own is a download."""
    program = require_tool("chromium", "chromium")
    with require_package("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program)
        yield browser
        browser.close()


@pytest.fixture
def empty(browser: Any) -> Iterator[Any]:
    """An empty tab; what its console complains of fails the test, the policy's word included."""
    context = browser.new_context(viewport={"width": 1280, "height": 800})
    context.set_default_timeout(WAIT_MS)
    page = context.new_page()
    complaints: list[str] = []
    page.on("console", lambda message: complaints.append(message.text) if message.type != "log" else None)
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.on("dialog", lambda dialog: (complaints.append(dialog.message), dialog.dismiss()))
    page.complaints = complaints
    yield page
    context.close()
    assert complaints == []


@pytest.fixture
def page(empty: Any, node: Node) -> Any:
    """The page once it knows the registry."""
    empty.goto(f"{node.url}/")
    empty.locator("#table .row").first.wait_for()
    return empty


@pytest.fixture
def long(empty: Any, crowd: Node) -> Any:
    """The page of ten thousand."""
    empty.goto(f"{crowd.url}/")
    empty.locator("#summary", has_text="All 10,").wait_for()
    return empty


def row(page: Any, id: str) -> Any:
    return page.locator(f"#table .row:has(.name:text-is('{id}'))")


def test_who_comes_and_who_dies_is_seen_at_once_among_ten_thousand(long: Any, crowd: Node) -> None:
    long.evaluate("location.hash = 'default/live'")
    started = time.monotonic()
    crowd.register("live", "live-0", "10.0.0.7", ports={"http": 8080}, ttl=1)
    row(long, "live-0").wait_for()
    came_s = time.monotonic() - started
    long.locator("#table .dead", has_text="no heartbeat for").wait_for()
    events = crowd.request("GET", "events?service=live").json()["events"]
    assert [event["kind"] for event in events] == ["registered", "expired"]
    long.locator("#events .death", has_text="live-0 died").wait_for()
    print(f"seen after {came_s:.3f} s")
    assert came_s < LIVE_S_MAX
    crowd.register("live", "live-0", "10.0.0.7", ttl=None)
    long.locator("#table .instance", has_text="for good").wait_for()
    long.locator("#table .dead").wait_for(state="detached")


def test_a_drain_and_a_deregistration_ask_first(page: Any, node: Node) -> None:
    check = {"type": "http", "path": "/healthz", "interval": "60s"}
    answer = node.register("web", "web-0", "127.0.0.1", ports={"http": node.http_port}, ttl=3600, checks=[check])
    assert answer.status == 201, answer.body
    page.evaluate("location.hash = 'default/web'")
    row(page, "web-0").click()
    page.locator("#instance-facts", has_text=f"http 127.0.0.1:{node.http_port}/healthz every 60 s").wait_for()
    page.get_by_role("button", name="Drain…").click()
    page.get_by_role("button", name="Cancel").click()
    assert node.query("web.default").addresses == ["127.0.0.1"]
    page.get_by_role("button", name="Drain…").click()
    page.get_by_role("button", name="Drain", exact=True).click()
    page.locator("#told", has_text="web-0 is draining").wait_for()
    assert node.query("web.default").addresses == []
    page.get_by_role("button", name="Return to service…").click()
    page.get_by_role("button", name="Return to service", exact=True).click()
    page.get_by_role("button", name="Drain…").wait_for()
    assert node.query("web.default").addresses == ["127.0.0.1"]
    page.get_by_role("button", name="Deregister…").click()
    page.get_by_role("button", name="Deregister", exact=True).click()
    page.locator("#empty").wait_for()
    assert node.request("GET", "namespaces/default/services/web/instances/web-0").status == 404


def test_who_took_the_place_meanwhile_is_left_alone(page: Any, node: Node) -> None:
    node.register("db", "db-0", "10.0.0.9", ttl=3600)
    page.evaluate("location.hash = 'default/db'")
    row(page, "db-0").click()
    page.get_by_role("button", name="Deregister…").click()
    page.context.set_offline(True)  # it cannot learn of the successor before it acts
    node.register("db", "db-0", "10.0.0.10", ttl=3600)
    page.get_by_role("button", name="Deregister", exact=True).click()
    page.locator("#confirm-error", has_text="may or may not have happened").wait_for()
    page.context.set_offline(False)
    assert node.query("db.default").addresses == ["10.0.0.10"]
    page.complaints.clear()  # the browser notes each request that found no network


@pytest.mark.parametrize("action", ["Drain", "Deregister"])
def test_who_took_the_place_of_one_without_a_lease_is_left_alone(page: Any, node: Node, action: str) -> None:
    id = f"{action.lower()}-0"
    node.register("lasting", id, "10.0.0.9", ttl=None)
    page.evaluate("location.hash = 'default/lasting'")
    row(page, id).click()
    page.get_by_role("button", name=f"{action}…").click()
    node.register("lasting", id, "10.0.0.10", ttl=None)
    page.get_by_role("button", name=action, exact=True).click()
    page.locator("#confirm-error", has_text="It has changed meanwhile").wait_for()
    assert node.query("lasting.default").addresses == ["10.0.0.10"]
    page.get_by_role("button", name="Cancel").click()
    page.locator("#instance-facts", has_text="10.0.0.10").wait_for()
    page.get_by_role("button", name=f"{action}…").click()
    page.get_by_role("button", name=action, exact=True).click()
    page.locator("#told", has_text=f"{id} is d").wait_for()
    assert node.query("lasting.default").addresses == []
    assert {text.split("with a status of")[1] for text in page.complaints} <= {" 412 (Precondition Failed)"}
    page.complaints.clear()


def told(page: Any, cluster: dict[str, Any], stale_ms: int) -> list[str]:
    """What the page says of a cluster: a word, and the sentence below it."""
    given = {"members": [], "braked": 0} | cluster
    found: list[str] = page.evaluate(
        """async ([told, staleMs]) => {
            const [{ Cluster }, { stateOf }, { node }] =
                await Promise.all(["cluster", "status", "api"].map((name) => import(`/ui/${name}.js`)));
            const cluster = Object.assign(new Cluster(null), { told });
            node.staleMs = staleMs;
            return [stateOf({ live: true }, { synced: true }, cluster), cluster.trouble];
        }""",
        [given, stale_ms],
    )
    return found


def test_a_brake_that_holds_is_told_and_is_no_staleness(page: Any) -> None:
    word, sentence = told(page, {"leader": "n1", "braked": 2}, 0)
    assert (word, sentence[:31]) == ("live", "2 instances went silent and are")
    assert told(page, {"leader": None}, 0)[0] == "stale"
    assert told(page, {"leader": "n1"}, 2001)[0] == "stale"
    assert told(page, {"leader": "n1"}, 0) == ["live", ""]


def test_what_is_read_out_as_an_alert_does_not_change_by_itself(page: Any) -> None:
    """A screen reader reads it anew whenever it does."""
    assert page.locator("#notice").get_attribute("role") == "alert"
    assert told(page, {"leader": None}, 8000) == told(page, {"leader": None}, 10_000)


def test_a_token_that_cannot_be_one_is_refused_where_it_is_typed(page: Any) -> None:
    page.locator("#token").click()
    page.locator("#token-field").fill("abc…def")  # as programs shorten what is long
    page.keyboard.press("Enter")
    page.locator("#token-field:invalid").wait_for()
    assert page.evaluate("sessionStorage.length") == 0
    page.locator("#token-field").fill(" abc-def ")
    page.locator("#token-field:valid").wait_for()


def sideways(page: Any) -> list[str]:
    """What is wider than its place, on a screen and on a phone."""
    found = []
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 800})
        for place in ("document.documentElement", "document.getElementById('instance-dialog')"):
            if page.evaluate(f"{place}.scrollWidth > {place}.clientWidth"):
                found.append(f"{place} at {width}")
    return found


def test_hostile_values_are_text(page: Any, node: Node) -> None:
    meta = {f"{number}{text[:100]}": text * 2 for number, text in enumerate(HOSTILE)} | {
        f"k{n}": "<b>" * 341 for n in range(50)
    }
    answer = node.register("evil", "evil-0", "10.0.0.66", tags=[text[:255] for text in HOSTILE], meta=meta, ttl=None)
    assert answer.status == 201, answer.body
    node.request(
        "DELETE", "namespaces/default/services/evil/instances/evil-0?reason=container_died&detail=%3Cimg%20src=x%3E"
    )
    node.register("evil", "evil-0", "10.0.0.66", tags=[text[:255] for text in HOSTILE], meta=meta, ttl=None)
    node.register("evil", "x" * 128, "2001:db8:1111:2222:3333:4444:5555:6666", ttl=None)
    page.evaluate("location.hash = 'default/evil'")
    page.locator("#events .death", has_text="<img src=x>").wait_for()
    row(page, "x" * 128).click()
    assert sideways(page) == []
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
    assert sideways(page) == []


def test_hostile_keys_and_values_are_text(page: Any, node: Node) -> None:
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
    page.locator("#keys-none", has_text="No key begins with").wait_for()
    assert page.evaluate("document.querySelectorAll('main img, dialog img').length") == 0
    page.get_by_role("link", name="Services").click()
    page.locator("#table .row").first.wait_for()


def test_a_search_finds_one_of_ten_thousand_and_few_rows_are_in_the_document(long: Any) -> None:
    assert long.locator("#table .row").count() < 60
    started = time.monotonic()
    long.keyboard.press("/")
    long.keyboard.type("10.1.33.7 s")
    long.locator("#table .instance").first.wait_for()
    eventually(lambda: long.locator("#table .instance").count() < 12, 30, "what was searched for")
    print(f"found after {time.monotonic() - started:.3f} s")
    long.keyboard.press("Tab")


def test_the_keyboard_alone_is_enough(long: Any) -> None:
    long.evaluate("location.hash = '%'")  # a link that was cut
    long.locator("#empty", has_text="Nothing to show").wait_for()
    long.evaluate("location.hash = 'many/s07'")
    row(long, "i0").wait_for()
    long.locator("#table [tabindex='0']").focus()
    long.keyboard.press("End")
    assert long.evaluate("document.activeElement.querySelector('.name').textContent") == "i99"
    long.keyboard.press("ArrowUp")
    long.keyboard.press("Enter")
    long.get_by_role("heading", name="i98").wait_for()
    long.keyboard.press("Escape")
    assert long.evaluate("document.activeElement.querySelector('.name').textContent") == "i98"


def test_a_frame_costs_little_while_hundreds_change(long: Any, crowd: Node) -> None:
    """Counted in processor time, which a busy machine does not stretch."""
    session = long.context.new_cdp_session(long)
    session.send("Performance.enable", {"timeDomain": "threadTicks"})

    def spent_ms() -> float:
        return next(
            one["value"] * 1000
            for one in session.send("Performance.getMetrics")["metrics"]
            if one["name"] == "TaskDuration"
        )

    long.evaluate("""() => {
        window.frames_drawn = 0;
        const next = () => { window.frames_drawn += 1; requestAnimationFrame(next); };
        requestAnimationFrame(next);
    }""")
    before_ms = spent_ms()
    for number in range(300):
        crowd.register("burst", f"burst-{number}", "10.0.1.1", ttl=None)
    long.locator("#services .entry", has_text="burst").locator(".size", has_text="300").wait_for()
    frame_ms = (spent_ms() - before_ms) / long.evaluate("window.frames_drawn")
    print(f"{frame_ms:.1f} ms of processor time a frame")
    assert frame_ms < FRAME_MS_MAX


def test_a_hidden_tab_holds_no_connection_and_misses_nothing(page: Any, node: Node) -> None:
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
    hide(True)
    puts = [{"put": {"key": f"k{number}", "value_base64": ""}} for number in range(limits.TXN_OPS_MAX)]
    for _ in range(limits.CHANGE_LOG_CHANGES_MAX // limits.TXN_OPS_MAX + 1):
        node.request("POST", "txn", {"then": puts})
    node.request("DELETE", "namespaces/default/services/unseen/instances/came")
    hide(False)  # what it would go on from was compacted: it reads all anew
    page.locator("#services .entry", has_text="unseen").wait_for(state="detached")
    page.locator("#live[data-state=live]").wait_for()
    assert {text.split("with a status of")[1] for text in page.complaints} <= {" 410 (Gone)"}
    page.complaints.clear()


def test_a_node_that_goes_is_named_and_the_page_goes_on_when_it_is_back(page: Any, node: Node) -> None:
    freeze(node.supervisor)  # nobody starts it again until the page has said so
    try:
        node.kill_node_process()
        page.locator("#notice", has_text="n1 does not answer").wait_for()
    finally:
        os.kill(node.supervisor, signal.SIGCONT)
    page.locator("#live[data-state=live]").wait_for()
    node.register("after", "after-0", "10.0.2.1", ttl=None)
    page.locator("#services .entry", has_text="after").wait_for()
    page.complaints.clear()  # the browser notes each request that found nobody


@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (1280, "dark"), (390, "light")])
def test_axe_finds_no_barrier(page: Any, node: Node, width: int, scheme: str) -> None:
    axe = Path(require_npm("axe-core/axe.min.js")).read_text()
    node.register("shown", "shown-0", "10.0.0.7", tags=["v2"], meta={"version": "2"}, ttl=3600)
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
    page.evaluate("location.hash = 'default/shown'")
    row(page, "shown-0").wait_for()
    page.evaluate(axe)

    def barriers() -> list[str]:
        found = page.evaluate("axe.run().then((told) => told.violations)")
        return [f"{one['id']}: {each['html']} {each['failureSummary']}" for one in found for each in one["nodes"]]

    assert barriers() == []
    row(page, "shown-0").click()
    assert barriers() == []
    page.get_by_role("button", name="Deregister…").click()
    assert barriers() == []
    node.request("PUT", "kv/config", b"1")
    page.goto(f"{node.url}/ui#/keys")
    page.reload()
    page.locator("#keys .key").first.wait_for()
    page.evaluate(axe)
    assert barriers() == []


def test_a_token_is_asked_for_and_the_right_that_is_missing_is_named(empty: Any, tmp_path: Path) -> None:
    page, node = empty, Node("n1", tmp_path, options=["--http-anonymous", "none"])
    try:
        node.start().wait_ready(60)
        operator = {"Authorization": f"Bearer {(node.data / 'operator-token').read_text().strip()}"}
        for service in ("web", "db"):
            path = f"namespaces/shop/services/{service}/instances/{service}-0"
            node.request("PUT", path, {"address": "10.0.0.7", "ttl": 3600}, headers=operator)
        tokens = {
            name: node.request("POST", "tokens", {"name": name, "allow": [rule]}, headers=operator).json()["token"]
            for name, rule in {"reader": "read:shop", "owner": "register:shop/web"}.items()
        }

        def use(token: str) -> None:
            page.locator("#token-field").fill(token)
            page.keyboard.press("Enter")

        page.goto(f"{node.url}/ui")
        page.locator("#notice", has_text="right to read everything").get_by_role("button").click()
        use(tokens["reader"])
        row(page, "db-0").wait_for()
        row(page, "web-0").click()
        page.get_by_role("button", name="Drain…").click()
        page.get_by_role("button", name="Drain", exact=True).click()
        page.locator("#confirm-error", has_text="lacks the right to register service shop/web").wait_for()
        page.get_by_role("button", name="Use another token…").click()
        use(tokens["owner"])
        page.get_by_role("button", name="Drain", exact=True).click()
        page.locator("#told", has_text="web-0 is draining").wait_for()
        page.keyboard.press("Escape")
        row(page, "db-0").wait_for(state="detached")
        assert page.evaluate("localStorage.length + document.cookie.length") == 0
        page.goto("about:blank")
    finally:
        node.close()
    assert {text.split(": the")[0] for text in page.complaints} <= {"Failed to load resource"}
    page.complaints.clear()  # the browser notes each request that is refused
