"""The web UI loads only what it displays, whatever the size of the registry. ``pytest -s`` prints bytes and times."""

import time
from contextlib import contextmanager
from ipaddress import IPv4Address

import pytest

from discovery.base import feature_levels
from discovery.base.command import Meta, Register, StartHistory, encode
from discovery.base.model import Instance, Port
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from harness.cluster.edges import running_edge

pytestmark = pytest.mark.system

SCREEN_BYTES_MAX = 2_000_000


def received_bytes(page):
    """Return a list that collects the uncompressed size of all that the page receives, including open streams."""
    sizes = []
    session = page.context.new_cdp_session(page)
    session.send("Network.enable")
    session.send("Network.setCacheDisabled", {"cacheDisabled": True})
    session.on("Network.dataReceived", lambda event: sizes.append(event["dataLength"]))
    return sizes


def row(page, id):
    return page.locator(f"#table .row:has(.name:text-is('{id}'))")


def restore(node, count, per_service):
    """Replace the registry with the instances i0… of default/s0…, of which each host h0… has 20."""
    store = Store()
    store.apply(encode(StartHistory("many")), Meta(1, 1, 1_700_000_000_000))
    for number in range(count):
        address = str(IPv4Address("10.1.0.1") + number)
        names = "default", f"s{number // per_service}", f"i{number}"
        instance = Instance(
            *names, (address,), (Port("http", 80, "tcp"),), meta=(("serial", f"<{number}>"),), host=f"h{number // 20}"
        )
        command = Register(instance, True, 3_600_000, True, 0, 0, number + 1)
        store.apply(encode(command), Meta(number + 2, 1, 1_700_000_000_000, level=feature_levels.LEVEL))
    snapshot = store.snapshot()
    head = backup.header(snapshot, version="1", node="n1", zone="cluster.local", time_ms=1_700_000_000_000)
    body = b"".join(backup.write(snapshot, head))
    response = node.request("PUT", "snapshot?force=true&from_cluster=many", body, timeout_s=300)
    assert response.status == 200, response.body


def open_ui(page, url):
    page.goto(f"{url}/ui")
    page.locator("#summary", has_text="ready").wait_for()
    row(page, "i0").wait_for()


def test_first_screen_does_not_grow_with_the_registry(blank_page, open_node):
    sizes, totals = received_bytes(blank_page), []
    for count in (250, 1500):
        restore(open_node, count, per_service=1)
        sizes.clear()
        open_ui(blank_page, open_node.url)
        totals.append(sum(sizes))
        blank_page.goto("about:blank")
    assert totals[1] < 1.5 * totals[0]


@pytest.mark.long
def test_open_tab_turns_pages_and_follows_a_restore(blank_page, open_node):
    page = blank_page
    restore(open_node, 250, per_service=1)
    open_ui(page, open_node.url)

    page.locator("#instances").get_by_role("button", name="Next").click()
    row(page, "i200").wait_for()
    page.locator("#services").get_by_role("button", name="Next").click()
    page.locator("#services .entry", has_text="s203").click()
    row(page, "i200").wait_for(state="detached")
    row(page, "i203").wait_for()

    restore(open_node, 500, per_service=2)
    row(page, "i406").wait_for()
    page.locator("#find").fill(" ".join(map(str, range(40))))
    page.locator("#notice", has_text="at most 32 words").wait_for()
    page.locator("#find").fill("")
    page.locator("#notice").wait_for(state="hidden")
    page.expected_errors.append("Failed to load resource")


@pytest.mark.long
def test_link_with_invalid_names_shows_the_rest_of_the_screen(blank_page, open_node):
    blank_page.goto(f"{open_node.url}/ui#default/cut-?instance=default/cut-/a")
    blank_page.locator("#instance-state", has_text="is not registered").wait_for()
    blank_page.locator("#empty", has_text="Nothing to show").wait_for()
    blank_page.expected_errors.append("status of 400")


def use_every_screen(page, url, node, last_service, picture):
    sizes = received_bytes(page)

    @contextmanager
    def screen(name):
        sizes.clear()
        started = time.monotonic()
        yield
        print(f"{picture.stem}, {name}: {sum(sizes):,} bytes, {time.monotonic() - started:.1f} s")
        assert sum(sizes) < SCREEN_BYTES_MAX, name

    with screen("first screen"):
        open_ui(page, url)
    with screen("change"):
        node.register("s0", "sick", "10.0.0.7", status="not_ready", ttl=None)
        row(page, "sick").wait_for()
        page.locator("#events .event", has_text="sick").first.wait_for()
    page.screenshot(path=picture)
    assert row(page, "i99999").count() == 0
    with screen("search"):
        page.locator("#find").fill("serial=<99999>")
        row(page, "i99999").wait_for()
    with screen("service and instance"):
        page.goto(f"{url}/ui#default/{last_service}?instance=default/{last_service}/i99998")
        page.locator("#instance-facts", has_text="<99998>").wait_for()
    with screen("host and its drain"):
        page.goto(f"{url}/ui#/hosts?open=h4999")
        page.locator("#host-instances", has_text="i99999").wait_for()
        page.get_by_role("button", name="Drain host…", exact=True).click()
        page.locator("#change-effect", has_text="i99999").wait_for()
    page.goto("about:blank")
    node.request("DELETE", "namespaces/default/services/s0/instances/sick")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("per_service", [5, 100_000])
def test_every_screen_is_small_with_100000_instances(blank_page, open_node, tmp_path, per_service):
    page, node = blank_page, open_node
    last_service = f"s{99_999 // per_service}"
    restore(node, 100_000, per_service)
    assert node.request("PUT", "/v1/catalog/register", {"Node": "h4999", "Address": "10.0.9.1"}).status == 200
    use_every_screen(page, node.url, node, last_service, tmp_path / "node.png")

    token = node.request("POST", "tokens", {"name": f"t{per_service}", "allow": ["register:default"]}).json()["token"]
    page.add_init_script(f"if (location.host) sessionStorage.setItem('discovery-token', '{token}')")
    with running_edge(tmp_path, [node.url], f"e{per_service}", options=["--http-anonymous", "none"]) as edge:
        use_every_screen(page, edge.url, node, last_service, tmp_path / "edge.png")
    page.expected_errors.append("status of 403")
