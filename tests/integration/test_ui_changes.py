"""Changes in the web UI, in a real Chromium on a secured cluster, with an operator's token and a read-only one."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually, throughout
from harness.web_ui import click, confirm, edit, effect, sign_in, visit

pytestmark = pytest.mark.system

Audit = Callable[[str], None]
MARKUP = "<img src=x onerror=alert(1)>"
LONG_ID = "checkout-api-7d9f8b6c5-x2k4p"
PLAIN_SHARE = "Share of A and AAAA traffic"
WEIGHTED_SHARE = "Share of clients that use weights"
VISIBLE_DESCRIPTION = """(control) => {
    const note = document.getElementById(control.getAttribute("aria-describedby"));
    return note?.checkVisibility({ visibilityProperty: true }) ? note.innerText : "";
}"""


@pytest.fixture(scope="module")
def reader(node: Host) -> str:
    return node.create_token("viewer", "read", "read:key:*")


@pytest.fixture
def page(blank_page: Any) -> Any:
    blank_page.expected_errors += ["status of 401", "status of 403"]  # before signing in
    return blank_page


def assert_refused(page: Any, name: str, reason: str) -> None:
    """Assert that a button takes the focus, is described by the visible reason, and does nothing."""
    control = page.get_by_role("button", name=name, exact=True, disabled=True)
    control.wait_for()
    # A host's reason is replaced once its instances have loaded.
    eventually(lambda: reason in control.evaluate(VISIBLE_DESCRIPTION), 30, f"the reason {reason}")
    dialogs = page.locator("dialog[open]").count()
    control.press("Enter")
    assert control.evaluate("(control) => control === document.activeElement")
    assert page.locator("dialog[open]").count() == dialogs
    assert page.locator("form:visible").count() == 0


def read(node: Host, path: str) -> Any:
    return node.request("GET", f"namespaces/{path}").json()


def statuses(node: Host, namespace: str) -> dict[str, str]:
    instances = node.request("GET", "instances?consistency=strong").json()["instances"]
    return {each["id"]: each["status"] for each in instances if each["namespace"] == namespace}


def add_host(node: Host, name: str, address: str) -> None:
    assert node.request("PUT", "/v1/catalog/register", {"Node": name, "Address": address}).status == 200


def add_shop(node: Host, namespace: str, host: str, address: str) -> None:
    """Register the services web, cart and db. The host has one of web's instances, and the only one of cart."""
    add_host(node, host, address)
    mesh = {"ports": {"mesh-http": 21000}, "ttl": None}
    node.register("web", "web-0", address, namespace, tags=["v1"], host=host, **mesh)
    node.register("web", "web-1", "10.9.0.1", namespace, tags=["v1"], **mesh)
    node.register("web", LONG_ID, "10.9.100.200", namespace, tags=["v2"], **mesh | {"ttl": 3600})
    node.register("cart", "cart-0", address, namespace, host=host, ttl=3600)
    node.register("db", "db-0", "10.9.0.3", namespace, ttl=None)
    settings = {"split": {"v1": 100}, "allow_from": [f"{namespace}/*"], "dns_ttl": 3, "service_address": False}
    assert node.request("PUT", f"namespaces/{namespace}/services/web", settings).status == 201


def operate(page: Any, node: Host, namespace: str, host: str, look: Audit = lambda _: None) -> None:
    """Perform each change on the services of :func:`add_shop`."""
    page.get_by_label("Namespace").select_option(namespace)
    page.locator("#summary", has_text=f"{namespace}: All 5 instances are ready").wait_for()
    page.locator("#services .entry", has_text="web").click()
    assert page.url.endswith(f"#{namespace}/web?scope={namespace}")

    edit(page, "Change split…", "v1=80\nv2=20")
    effect(page, ["v1", "100% to 2 instances", "80% to 2 instances"], ["v2", "0%", "20% to 1 instance"])
    assert read(node, f"{namespace}/services/web")["split"] == {"v1": 100}
    look("split")
    confirm(page)

    edit(page, "Change callers…", "cart")
    losers = [f"any other service in {namespace}", f"{namespace}/db", f"{namespace}/web"]
    text = effect(page, *([name, "allowed", "refused"] for name in losers))
    assert "lose access" in text
    look("callers")
    confirm(page)
    settings = read(node, f"{namespace}/services/web")
    assert settings["split"] == {"v1": 80, "v2": 20}
    assert settings["allow_from"] == [f"{namespace}/cart"]
    assert settings["dns_ttl"] == 3
    assert settings["service_address"] is False
    page.locator("#policy", has_text="turned off for this service").wait_for()
    look("service")

    page.locator("#table .instance", has_text="web-0").click()
    before = read(node, f"{namespace}/services/web/instances/web-0")
    edit(page, "Change weight…", "3")
    effect(page, ["Weight", "1", "3"], [PLAIN_SHARE, "40%", "40%"], [WEIGHTED_SHARE, "40%", "60%"])
    look("weight")
    confirm(page)
    after = read(node, f"{namespace}/services/web/instances/web-0")
    assert after == before | {"weight": 3, "holds": ["weight"], "own_status": "ready", "revision": after["revision"]}
    page.keyboard.press("Escape")

    page.get_by_role("link", name="Hosts").click()
    page.locator(f"#hosts .host[data-key={host}]").click()
    assert f"scope={namespace}" in page.url
    click(page, "Drain host…")
    text = effect(page, [f"{namespace}/cart", "cart-0", "1", "0"], [f"{namespace}/web", "web-0", "3", "2"])
    assert f"No ready instance is left in {namespace}/cart." in text
    look("drain")
    confirm(page, "Drain")
    assert [id for id, status in statuses(node, namespace).items() if status != "ready"] == ["cart-0", "web-0"]
    click(page, "Undrain host…")
    effect(page, [f"{namespace}/cart", "cart-0", "0", "1"], [f"{namespace}/web", "web-0", "2", "3"])
    confirm(page, "Undrain")
    assert set(statuses(node, namespace).values()) == {"ready"}

    click(page, "Start maintenance…")
    text = effect(page, [f"{namespace}/cart", "cart-0", "1", "0"], [f"{namespace}/web", "web-0", "3", "2"])
    assert f"No ready instance is left in {namespace}/cart." in text
    confirm(page, "Start maintenance")
    assert statuses(node, namespace)["cart-0"] == "maintenance"
    click(page, "End maintenance…")
    confirm(page, "End maintenance")
    assert set(statuses(node, namespace).values()) == {"ready"}


def try_to_operate(page: Any, namespace: str, host: str, look: Audit = lambda _: None) -> None:
    """Try each change of :func:`operate` with the read-only token."""
    page.get_by_label("Namespace").select_option(namespace)
    page.locator("#summary", has_text=f"{namespace}: All 5").wait_for()
    page.locator("#services .entry", has_text="web").click()
    for name in ("Change split…", "Change callers…"):
        assert_refused(page, name, f"“viewer” does not have the permission “operate” on the service {namespace}/web")
    look("reader-service")
    page.locator("#table .instance", has_text="web-0").click()
    for name in ("Drain…", "Deregister…", "Change weight…"):
        assert_refused(page, name, f"“register” on the service {namespace}/web")
    look("reader-instance")
    visit(page, f"/hosts?open={host}")
    for name in ("Drain host…", "Undrain host…"):
        assert_refused(page, name, "“register” on the service")
    assert_refused(page, "Start maintenance…", "“operate” on the cluster")
    look("reader-host")


def test_operator_makes_each_change_and_reader_none(page: Any, node: Host, reader: str) -> None:
    add_shop(node, "shop", "h1", "10.1.0.1")
    sign_in(page, node.url, node.token, "")
    operate(page, node, "shop", "h1")
    sign_in(page, node.url, reader, "")
    try_to_operate(page, "shop", "h1")


@pytest.mark.long
@pytest.mark.parametrize("audit", ["thorough"], indirect=True)
def test_changes_at_an_edge_behind_a_path_prefix(page: Any, secured: SecuredCluster, reader: str, audit: Audit) -> None:
    def strip_prefix(route: Any) -> None:
        url = route.request.url
        route.continue_(url=url.replace("/prefix/", "/", 1)) if "/prefix/" in url else route.abort()

    node, url = secured.node, f"{secured.edge.url}/prefix"
    page.route("**/*", strip_prefix)
    add_shop(node, "store", "h2", "10.1.0.2")
    sign_in(page, url, node.token, "")
    operate(page, node, "store", "h2", audit)
    sign_in(page, url, reader, "")
    try_to_operate(page, "store", "h2", audit)


@pytest.mark.long
def test_keys_tokens_and_sessions_follow_the_token(page: Any, node: Host, reader: str) -> None:
    for key in ("app/a", "other"):
        node.request("PUT", f"kv/{key}", b"1")
    session = node.request("PUT", "/v1/session/create", {}).json()["ID"]
    sign_in(page, node.url, reader, "/tokens")
    assert_refused(page, "New token…", "“operate” on the cluster")
    visit(page, f"/sessions?open={session}")
    assert_refused(page, "Destroy…", "“register” on the key consul/kv/*")
    visit(page, "/keys")
    assert_refused(page, "New key…", "“register” on all keys")
    visit(page, "/keys?q=app/&open=app/a")
    for name in ("Edit", "Delete…"):
        assert_refused(page, name, "“register” on the key app/a")

    page.locator("#key-actions").get_by_role("button", name="Use another token…").click()
    page.locator("#token-field").fill(node.create_token("app", "read", "read:key:*", "register:key:app/*"))
    page.keyboard.press("Enter")
    click(page, "Edit")
    click(page, "Discard")
    click(page, "New key…")
    click(page, "Discard")
    visit(page, "/keys?open=other")
    assert_refused(page, "Edit", "“app” does not have the permission “register” on the key other")


@pytest.mark.long
def test_concurrent_edit_is_refused_and_the_text_is_kept(page: Any, node: Host) -> None:
    add_shop(node, "race", "h3", "10.1.0.3")
    path = "race/services/web"
    cases = [
        ("Change split…", "v1=50\nv2=50", path, "split", {"v2": 100}, {"v1": 50, "v2": 50}),
        ("Change callers…", "db", path, "allow_from", ["race/cart"], ["race/db"]),
        ("Change weight…", "7", f"{path}/instances/web-0", "weight", 5, 7),
    ]
    sign_in(page, node.url, node.token, "race/web")
    for name, text, target, field, theirs, mine in cases:
        if field == "weight":
            page.locator("#table .instance", has_text="web-0").click()
        edit(page, name, text)
        page.locator("#change-save:enabled").wait_for()
        node.request("PUT", f"namespaces/{target}", read(node, target) | {field: theirs, "dns_ttl": 2})
        page.keyboard.press("Escape")
        click(page, "Save")
        page.locator("#change-conflict", has_text="The current value is").wait_for()
        assert page.locator("#change-text").input_value() == text
        assert read(node, target)[field] == theirs
        confirm(page)
        assert read(node, target)[field] == mine
        assert read(node, target)["dns_ttl"] == 2


@pytest.mark.long
def test_host_drain_agrees_with_the_command_line_and_refuses_an_outdated_plan(page: Any, node: Host) -> None:
    address, path = "10.1.0.4", "namespaces/rack/services/app/instances"
    here = {"namespace": "rack", "host": "h4", "ttl": 3600}
    add_host(node, "h4", address)
    node.register("app", "up", "172.17.0.2", **here)
    node.register("app", "held", address, status="maintenance", **here)
    node.register("app", "copy", address, mirror={"sync": "consul/dc1"}, **here | {"ttl": None})
    node.register("app", "other", address, **here | {"host": "h9"})
    lease = node.register("app", "leaving", address, status="draining", **here).json()["lease"]["id"]
    sign_in(page, node.url, node.token, "/hosts?open=h4")
    click(page, "Drain host…")
    text = effect(page, ["rack/app", "held, leaving, up", "3", "2"])
    assert "rack/app/copy (mirrored), rack/app/other (only shares its address)" in text

    node.register("app", "late", address, **here)
    click(page, "Drain")
    page.locator("#change-conflict", has_text="Review the effect again").wait_for()
    effect(page, ["rack/app", "held, late, leaving, up", "4", "2"])
    assert statuses(node, "rack")["up"] == "ready"
    confirm(page, "Drain")
    node.request("PUT", f"{path}/leaving/status?lease={lease}", {"status": "ready"})
    drained = statuses(node, "rack")
    assert [id for id, status in drained.items() if status == "draining"] == ["late", "leaving", "up"]

    click(page, "Undrain host…")
    confirm(page, "Undrain")
    undrained = statuses(node, "rack")
    run_cli("drain", "--host", "h4")
    assert statuses(node, "rack") == drained
    run_cli("undrain", "--host", "h4")
    assert statuses(node, "rack") == undrained
    click(page, "Undrain host…")
    page.locator("#change-effect", has_text="There is no instance to undrain").wait_for()
    assert page.locator("#change-save").is_disabled()


@pytest.mark.long
def test_holds_are_listed_and_ended_on_the_page_of_hosts(page: Any, node: Host) -> None:
    add_host(node, "h5", "10.1.0.5")
    node.register("parked", "gone", "10.1.0.6", ttl=None)
    run_cli("maintenance", "on", "parked", "gone")
    run_cli("deregister", "parked", "gone")
    run_cli("maintenance", "on", "--host", "h5")
    page.expected_errors.append("status of 404")  # the absent instance
    sign_in(page, node.url, node.token, "/hosts")
    page.locator("#holds-title").click()

    for text in ("host h5: maintenance", "default/parked/gone (not registered): maintenance"):
        row = page.locator("#holds li", has_text=text)
        row.get_by_role("button").click()
        confirm(page, "End maintenance")
        row.wait_for(state="hidden")

    assert node.request("GET", "holds").json()["hosts"] == []


@pytest.mark.long
def test_weight_of_a_consul_service_is_not_offered(page: Any, node: Host) -> None:
    node.request("PUT", "/v1/agent/service/register", {"Name": "owned", "ID": "consul"})
    sign_in(page, node.url, node.token, "default/owned?instance=default/owned/consul")
    page.locator("#instance-name", has_text="consul").wait_for()
    assert_refused(page, "Change weight…", "Consul registration")


@pytest.mark.long
def test_weight_of_a_running_client_outlasts_its_heartbeats(page: Any, secured: SecuredCluster) -> None:
    edge, path = secured.edge, "default/services/leased/instances/a"
    with Client(edge.url, token=edge.token) as client, client.register("leased", id="a", port=80, ttl=2):
        lease = read(secured.node, path)["lease"]["id"]
        sign_in(page, edge.url, edge.token, "default/leased?instance=default/leased/a")

        edit(page, "Change weight…", "4")
        shares = ([name, "100%", "100%"] for name in (PLAIN_SHARE, WEIGHTED_SHARE))
        assert "until you end its hold" in effect(page, ["Weight", "1", "4"], *shares)
        confirm(page)

        throughout(lambda: read(secured.node, path)["weight"] == 4, 5)
        assert read(secured.node, path)["lease"]["id"] == lease


@pytest.mark.long
def test_invalid_text_and_a_cut_link_are_explained(page: Any, node: Host) -> None:
    node.register("odd", "odd-0", "10.3.0.1", tags=[MARKUP], ttl=None)
    sign_in(page, node.url, node.token, "default/odd")
    click(page, "Change split…")
    for text, error in {MARKUP: "must be TAG=PERCENT", "a=90": "add up to 90%", "a=50\na=50": "twice"}.items():
        page.locator("#change-text").fill(text)
        page.locator("#change-error", has_text=error).wait_for()
        assert page.locator("#change-save").is_disabled()

    page.context.set_offline(True)
    page.locator("#change-text").fill(f"{MARKUP}=60\ntypo=40")
    page.locator("#change-error", has_text="not responding").wait_for()
    page.context.set_offline(False)
    click(page, "Try again")
    rows = ["(any tag)", "100% to 1 instance", "0%"], [MARKUP, "0%", "100% to 1 instance"], ["typo", "0%", "0%"]
    assert "No ready instance serves the tag “typo”" in effect(page, *rows)
    assert page.locator("dialog img").count() == 0

    page.route("**/services/odd?if_revision=*", lambda _: None, times=1)  # the request hangs
    click(page, "Save")
    page.locator("#change-error", has_text="may or may not have been applied").wait_for()
    confirm(page)
    assert read(node, "default/services/odd")["split"] == {MARKUP: 60, "typo": 40}
    edit(page, "Change split…", "")
    confirm(page)
    assert read(node, "default/services/odd")["split"] == {}
    page.expected_errors.append("ERR_INTERNET_DISCONNECTED")


@pytest.mark.long
def test_namespace_survives_a_reload_and_ids_are_readable(page: Any, node: Host, tmp_path: Path) -> None:
    add_shop(node, "wide", "h5", "10.1.0.5")
    page.set_viewport_size({"width": 1366, "height": 768})
    sign_in(page, node.url, node.token, "wide/web?scope=wide")
    page.reload()
    page.locator("#summary", has_text="wide: All 5").wait_for()
    assert page.get_by_label("Namespace").input_value() == "wide"
    page.locator("#table .share", has_text="no share").wait_for()
    page.locator("#table .lease", has_text="min").wait_for()
    cut = "(cells) => cells.filter((cell) => cell.scrollWidth > cell.clientWidth).map((cell) => cell.textContent)"
    cells = page.locator("#table .instance :is(.name, .address, .lease)")
    assert cells.evaluate_all(cut) == []
    page.screenshot(path=tmp_path / "service-1366.png")
    page.get_by_label("Namespace").select_option(label="All namespaces")
    page.locator("#services .place", has_text="system").wait_for()
    page.locator("#find").fill("wide")
    assert cells.evaluate_all(cut) == []
    page.screenshot(path=tmp_path / "all-1366.png")


@pytest.mark.long
def test_service_that_lost_its_last_instance_is_listed_until_dismissed(page: Any, node: Host, reader: str) -> None:
    for service, reason in {"crashed": "container_died", "retired": "deregistered"}.items():
        node.register(service, "only", "10.4.0.1", "lost", ttl=3600)
        node.request("DELETE", f"namespaces/lost/services/{service}/instances/only?reason={reason}")

    def as_if_failures_were_old(route: Any) -> None:
        route.continue_(url=route.request.url.replace("from=2", "from=3"))  # a thousand years later

    page.route("**/api/v1/instances?overview=*", as_if_failures_were_old)
    sign_in(page, node.url, reader, "lost/crashed?scope=lost")
    page.locator("#summary", has_text="lost:").wait_for()
    page.locator("#table .service", has_text="all failed").wait_for()
    assert page.locator("#down").inner_text() == "No ready instance in lost/crashed"
    assert_refused(page, "Dismiss…", "“operate” on the service lost/crashed")

    sign_in(page, node.url, node.token, "lost/crashed?scope=lost")
    click(page, "Dismiss…")
    page.locator("#change-effect", has_text="has lost 1 instance").wait_for()
    node.register("crashed", "a", "10.4.0.2", "lost", ttl=3600)
    node.register("crashed", "b", "10.4.0.3", "lost", ttl=3600)
    node.request("DELETE", "namespaces/lost/services/crashed/instances/a?reason=container_died")
    node.request("DELETE", "namespaces/lost/services/crashed/instances/b?reason=container_died")
    click(page, "Dismiss")
    page.locator("#change-effect", has_text="has lost 2 instances").wait_for()
    click(page, "Dismiss")
    page.locator("#services .entry", has_text="crashed").wait_for(state="detached")
    assert b"crashed" not in node.request("GET", "outages").body


@pytest.mark.long
def test_checks_with_a_target_or_an_alias_are_shown(page: Any, node: Host) -> None:
    checks = [
        {"type": "tcp", "target": "127.0.0.1", "port": 9},
        {"type": "alias", "alias": {"namespace": "default", "service": "db"}},
    ]
    node.register("probed", "a", "10.5.0.1", checks=checks, ttl=None)

    sign_in(page, node.url, node.token, "default/probed?instance=default/probed/a")

    page.get_by_text("tcp 127.0.0.1:9 every").wait_for()
    page.get_by_text("alias of default/db").wait_for()


@pytest.mark.long
def test_hosts_page_says_that_a_token_may_not_list_them(page: Any, node: Host) -> None:
    node.register("web", "a", "10.6.0.1", "team", ttl=None)

    sign_in(page, node.url, node.create_token("team", "operate:team"), "/hosts")

    page.get_by_text("may not list the hosts").wait_for()


@pytest.mark.long
def test_cancel_stops_the_drain_of_a_host(page: Any, node: Host) -> None:
    for id in "abc":
        node.register("slow", id, "10.7.0.1", host="n1", ttl=None)
    held = []
    page.route("**/services/slow/instances/a/holds/*", lambda route: held.append(route))
    sign_in(page, node.url, node.token, "/hosts?open=n1")
    click(page, "Drain host…")
    click(page, "Drain")
    eventually(lambda: page.wait_for_timeout(50) or held, what="the first request")

    page.locator("#change-cancel").click()
    held[0].continue_()

    page.get_by_text("Canceled:").wait_for()
    listed = read(node, "default/services/slow/instances")["instances"]
    assert [each["status"] for each in listed] == ["draining", "ready", "ready"]
