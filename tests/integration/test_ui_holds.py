"""The web UI ends only the hold that it names, asks again if an effect has changed, and calls no dead node alive."""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.nodes import free_port
from harness.cluster.secured import SecuredCluster
from harness.web_ui import click, confirm, effect, sign_in

pytestmark = [pytest.mark.system, pytest.mark.serve(size=3)]


@pytest.fixture
def page(blank_page: Any) -> Any:
    blank_page.expected_errors.append("status of 401")  # before signing in
    return blank_page


def open_instance(page: Any, node: Host, service: str, id: str) -> None:
    sign_in(page, node.url, node.token, f"default/{service}?instance=default/{service}/{id}")
    page.locator("#instance-actions button").first.wait_for()


def holds(node: Host, service: str, id: str) -> list[str]:
    path = f"namespaces/default/services/{service}/instances/{id}?consistency=strong"
    return list(node.request("GET", path).json().get("holds", ()))


def asks_again(page: Any, label: str) -> None:
    page.locator("#change").get_by_role("button", name=label, exact=True).click()
    page.locator("#change-conflict", has_text="Review the effect again").wait_for()


def test_no_button_overrides_the_failing_check_of_discovery_run(page: Any, node: Host) -> None:
    port = free_port()
    server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(port)]
    options = ["--id", "a", "-a", "127.0.0.1", "-p", f"http={port}", "--check-http", "http/nope"]
    command = [sys.executable, "-m", "discovery", "run", "chk", *options, "--", *server]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as run:
        try:
            open_instance(page, node, "chk", "a")
            buttons = page.locator("#instance-actions button").all_inner_texts()
            assert buttons == ["Drain…", "Deregister…", "Change weight…"]
            page.locator("#table .instance", has_text="check fails").wait_for()

            run_cli("drain", "chk", "a")
            click(page, "End drain…")
            assert "check fails" in effect(page, ["default/chk", "a", "0", "0"])
            confirm(page, "End drain")

            page.locator("#toast", has_text="It is not ready").wait_for()
            assert holds(node, "chk", "a") == []
            assert node.query("chk.default").addresses == []
        finally:
            run.terminate()


def test_end_of_a_drain_leaves_a_maintenance_that_began_meanwhile(page: Any, node: Host) -> None:
    node.register("two", "a", "10.0.0.1", ttl=3600)
    run_cli("drain", "two", "a")
    open_instance(page, node, "two", "a")
    click(page, "End drain…")
    effect(page, ["default/two", "a", "0", "1"])

    run_cli("maintenance", "on", "two", "a")
    asks_again(page, "End drain")
    assert "its maintenance remains" in effect(page, ["default/two", "a", "0", "0"])
    assert holds(node, "two", "a") == ["drain", "maintenance"]

    confirm(page, "End drain")
    page.locator("#toast", has_text="its maintenance remains").wait_for()
    assert holds(node, "two", "a") == ["maintenance"]
    assert node.query("two.default").addresses == []


def test_drain_asks_again_when_it_would_empty_the_service(
    page: Any, node: Host, audit: Callable[[str], None], request: pytest.FixtureRequest
) -> None:
    service = f"last-{request.node.callspec.id}"
    for number, (id, tag) in enumerate({"a": "canary", "b": "stable", "c": "stable"}.items(), 1):
        node.register(service, id, f"10.0.1.{number}", tags=[tag], ttl=3600)
    node.request("PUT", f"namespaces/default/services/{service}", {"split": {"stable": 90, "canary": 10}})
    open_instance(page, node, service, "a")
    click(page, "Drain…")
    assert "with the tag “canary”" in effect(page, [f"default/{service}", "a", "3", "2"])

    for id in "bc":
        run_cli("drain", service, id)
    asks_again(page, "Drain")

    assert f"No ready instance is left in default/{service}." in effect(page, [f"default/{service}", "a", "1", "0"])
    assert holds(node, service, "a") == []
    audit("asks-again")
    confirm(page, "Drain")
    assert holds(node, service, "a") == ["drain"]


def test_split_asks_again_when_a_tag_has_lost_its_instances(page: Any, node: Host) -> None:
    node.register("shift", "a", "10.0.2.1", tags=["v1"], ttl=None)
    node.register("shift", "b", "10.0.2.2", tags=["v2"], ttl=None)
    sign_in(page, node.url, node.token, "default/shift")
    click(page, "Change split…")
    page.locator("#change-text").fill("v2=100")
    effect(page, ["(any tag)", "100% to 2 instances", "0%"], ["v2", "0%", "100% to 1 instance"])

    run_cli("drain", "shift", "b")
    asks_again(page, "Save")

    page.locator("#change-effect", has_text="No ready instance serves the tag “v2”").wait_for()


def test_preview_of_a_weight_is_the_result(page: Any, node: Host) -> None:
    for number, (id, tag) in enumerate({"a": "v1", "b": "v1", "c": "v2"}.items(), 1):
        node.register("heavy", id, f"10.0.3.{number}", tags=[tag], ttl=None)
    node.request("PUT", "namespaces/default/services/heavy", {"split": {"v1": 90, "v2": 10}})
    open_instance(page, node, "heavy", "a")
    click(page, "Change weight…")
    page.locator("#change-text").fill("5")

    shares = ["Share of A and AAAA traffic", "45%", "45%"], ["Share of clients that use weights", "45%", "75%"]
    effect(page, ["Weight", "1", "5"], *shares)
    confirm(page)

    outcomes = node.request("GET", "namespaces/default/services/heavy/selection?id=a").json()["outcomes"]
    assert outcomes[0]["percent"] == 45


@pytest.mark.long
def test_maintenance_of_a_host_is_linked_from_its_instance(page: Any, node: Host) -> None:
    node.register("resting", "a", "10.0.6.1", host="h6", ttl=None)
    assert node.request("PUT", "hosts/h6/maintenance").status < 300
    open_instance(page, node, "resting", "a")

    page.get_by_role("link", name="host maintenance").click()
    click(page, "End maintenance…")
    confirm(page, "End maintenance")

    assert holds(node, "resting", "a") == []


def test_focus_and_message_stay_in_the_drawer_after_a_confirmation(page: Any, node: Host) -> None:
    node.register("small", "a", "10.0.7.1", ttl=None)
    page.set_viewport_size({"width": 390, "height": 760})
    open_instance(page, node, "small", "a")
    click(page, "Drain…")
    confirm(page, "Drain")

    page.get_by_role("button", name="End drain…").wait_for()
    assert page.locator("#instance-dialog :focus").count() == 1
    page.locator("#toast", has_text="is draining").click(trial=True)  # fails if something covers it


def test_commands_name_every_hold_that_remains(node: Host) -> None:
    node.register("many", "a", "10.0.4.1", host="h1", ttl=None)
    run_cli("drain", "many", "a")
    run_cli("drain", "--host", "h1")
    run_cli("maintenance", "on", "many", "a")

    printed = run_cli("undrain", "many", "a").stdout
    assert "`discovery maintenance off default/many/a` and `discovery undrain --host h1`" in printed
    assert holds(node, "many", "a") == ["host_drain", "maintenance"]

    run_cli("weight", "set", "3", "many", "a")
    run_cli("deregister", "many", "a")
    assert "`discovery maintenance off default/many/a`" in run_cli("weight", "reset", "many", "a").stdout


def test_drain_command_names_the_tag_that_it_empties(node: Host) -> None:
    node.register("bird", "a", "10.0.5.1", tags=["canary"], ttl=None)
    node.register("bird", "b", "10.0.5.2", tags=["stable"], ttl=None)
    node.register("bird", "c", "10.0.5.3", tags=["stable"], ttl=None)
    node.request("PUT", "namespaces/default/services/bird", {"split": {"stable": 90, "canary": 10}})

    assert "with the tag canary" in run_cli("drain", "bird", "a", "--dry-run").stderr
    assert run_cli("drain", "bird", "b", "--dry-run").stderr == ""


def test_dead_nodes_are_not_shown_as_alive(page: Any, secured: SecuredCluster) -> None:
    """This comes last, because it ends the module's cluster."""
    page.expected_errors.append("Failed to load resource")
    leader, (first, second) = secured.cluster.leader(), secured.cluster.followers()
    sign_in(page, leader.url, secured.node.token, "/hosts")
    page.locator("#hosts .summary", has_text="3 of 3 agents alive").wait_for()
    page.locator("#cluster .good", has_text="leader").wait_for()

    first.kill()
    second.kill()
    page.locator("#notice", has_text="no contact with a leader").wait_for()
    page.locator("#hosts .summary", has_text="1 of 3 agents alive").wait_for()
    assert "no contact" in page.locator(f"#hosts .host[data-key={first.id}]").inner_text()
    assert "in sync" not in page.locator("#hosts").inner_text()

    leader.kill()
    page.locator("#cluster .bad", has_text=f"{leader.id} not responding").wait_for()
    assert page.locator("#cluster .good").count() == 0
    page.locator("#hosts .summary", has_text="The state of the hosts is unknown").wait_for()
