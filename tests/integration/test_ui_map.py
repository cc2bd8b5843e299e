"""The map of calls, the callers of a service and the page of projects, in a real Chromium."""

import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from harness.cluster.installations import Host
from harness.web_ui import click, container_host, effect, report_calls, sign_in, tally, visit

pytestmark = pytest.mark.system

Audit = Callable[[str], None]
SERVICES = ("shop/web", "shop/api", "shop/db", "shop/cache", "blog/web", "blog/db")
# The boxes that overlap another, and those that an arrow passes through.
COLLISIONS = """() => {
    const points = [...document.querySelectorAll(".arrow .shaft")].flatMap((path) =>
        Array.from({ length: 50 }, (_, step) => path.getPointAtLength(path.getTotalLength() * step / 50)));
    const boxes = [...document.querySelectorAll(".box")].map(({ dataset, style }) =>
        [dataset.key, ...[style.left, style.top, style.width, style.height].map(parseFloat)]);
    const corners = boxes.map(([, x, y]) => ({ x: x + 2, y: y + 2 }));
    const pointsIn = ([, left, top, width, height]) => [...points, ...corners]
        .filter(({ x, y }) => x > left + 1 && x < left + width - 1 && y > top && y < top + height);
    return boxes.filter((box) => pointsIn(box).length !== 1).map(([key]) => key);
}"""


@pytest.fixture
def page(blank_page: Any) -> Any:
    blank_page.expected_errors.append("status of 401")  # before signing in
    return blank_page


@pytest.fixture(scope="module", autouse=True)
def hosts(node: Host) -> Iterator[None]:
    """Two projects with six services, of which one is down. Only h1 reports calls."""
    with container_host(node, "h1", *SERVICES), container_host(node, "h2", "shop/db"):
        for name in SERVICES:
            project, service = name.split("/")
            status = "not_ready" if service == "cache" else "ready"
            node.register(service, "a", "10.0.0.1", project, ttl=None, status=status, host="h1")
        yield


@pytest.fixture(autouse=True)
def calls(node: Host, hosts: None) -> None:
    tallies = [
        tally("shop/web", "shop/api", 1000),
        tally("shop/api", "shop/web"),
        tally("shop/api", "shop/db", 50, no_instance=7, refused_s_ago=90),
        tally("shop/api", "shop/cache"),
        tally("blog/web", "blog/db"),
        tally("blog/web", "shop/db", 100, port=5432, private=100),
        tally("host", "shop/api", 3, private=3, refused_s_ago=3 * 3600),
        tally("container", "10.210.9.9", 2, no_instance=2, refused_s_ago=600),
    ]
    report_calls(node, "h1", tallies)


def box(page: Any, name: str) -> Any:
    return page.locator(f"#map a.box[href='#{name}']")


def arrows(page: Any, style: str) -> set[str]:
    ends = "(arrows) => arrows.map(({ dataset }) => `${dataset.from} > ${dataset.to}`)"
    return set(page.locator(f"#map .arrow.{style}").evaluate_all(ends))


def test_refused_call_on_the_map_leads_to_the_service(page: Any, node: Host, audit: Audit) -> None:
    sign_in(page, node.url, node.token, "")
    page.get_by_role("link", name="Map", exact=True).click()

    box(page, "shop/db").get_by_text("100 refused").wait_for()
    assert arrows(page, "refused") == {"blog/web > shop/db"}
    assert "down" in box(page, "shop/cache").inner_text()
    assert "did not answer: h2." in page.locator("#map-gaps").inner_text()
    assert "Docker carries on one bridge" in page.locator("#map").inner_text()
    audit("map")

    box(page, "shop/db").click()

    assert page.locator("#instances-title").inner_text() == "shop/db"
    caller = page.locator("#callers li[data-state=refused]")
    assert "100 refused: the project is private" in caller.inner_text()
    assert page.locator("#callers li > :first-child").all_inner_texts() == ["blog/web", "shop/api"]
    audit("callers")
    caller.get_by_role("link", name="blog/web").click()
    page.locator("#instances-title", has_text="blog/web").wait_for()
    page.locator("#callers li", has_text="blog/web").wait_for(state="hidden")


def test_refusal_that_has_ended_is_not_current(page: Any, node: Host) -> None:
    sign_in(page, node.url, node.token, "/map")
    box(page, "shop/api").wait_for()

    assert arrows(page, "ended") == {"left host programs > shop/api", "left other containers > right no service"}
    assert {"shop/api > shop/db", "shop/api > shop/web", "shop/web > shop/api"} <= arrows(page, "allowed")
    assert page.locator("#map .badge").all_inner_texts() == ["100 refused"]
    assert page.evaluate(COLLISIONS) == []
    box(page, "shop/api").click()
    page.locator("#callers li[data-state=ended]", has_text="3 refused, ended 3 h ago").wait_for()


@pytest.mark.long
def test_box_keeps_the_focus_when_the_map_changes(page: Any, node: Host) -> None:
    sign_in(page, node.url, node.token, "/map")
    box(page, "shop/db").focus()

    report_calls(node, "h1", [tally("blog/web", "shop/db", 101, private=101)])
    box(page, "shop/db").get_by_text("101 refused").wait_for()
    page.keyboard.press("Enter")

    page.locator("#instances-title", has_text="shop/db").wait_for()


@pytest.mark.long
def test_map_names_only_the_services_that_the_token_may_read(page: Any, node: Host) -> None:
    page.expected_errors.append("status of 403")
    token = node.request("POST", "tokens", {"name": "shop", "allow": ["read:shop/*"]}).json()["token"]
    sign_in(page, node.url, token, "/map")

    page.locator("#map .box", has_text="hidden services").wait_for()

    assert "blog" not in page.locator("#map").inner_text()


def test_names_on_the_map_are_rendered_as_text(page: Any, node: Host) -> None:
    markup = "<img src=x>"
    row = tally("host", markup, private=10) | {"hosts": [markup], "refused": 10, "reasons": {markup: 10}}
    page.route("**/api/v1/calls?*", lambda route: route.fulfill(json={"calls": [row], "silent_hosts": [markup]}))
    sign_in(page, node.url, node.token, "/map")

    page.locator("#map-gaps", has_text=markup).wait_for()

    assert page.locator("#map .box", has_text=markup).count() == 2
    assert page.locator("#map img").count() == 0


@pytest.mark.long
def test_node_that_counts_no_calls_does_not_prevent_a_drain(page: Any, node: Host) -> None:
    page.expected_errors.append("status of 404")
    page.route("**/api/v1/calls?*", lambda route: route.fulfill(status=404, json={}))
    sign_in(page, node.url, node.token, "blog/db?instance=blog/db/a")
    click(page, "Drain…")

    assert "Cannot read the calls" in effect(page, ["blog/db", "a", "1", "0"])
    assert page.locator("#change-save").is_enabled()


def test_dialogs_of_a_drain_and_a_maintenance_name_the_callers(page: Any, node: Host) -> None:
    sign_in(page, node.url, node.token, "shop/db?instance=shop/db/a")
    click(page, "Drain…")
    text = effect(page, ["shop/db", "a", "1", "0"])
    assert "Callers of shop/db: shop/api." in text  # blog/web has never got through
    assert "did not answer: h2." in text

    visit(page, "/hosts?open=h1")
    click(page, "Start maintenance…")

    page.locator("#change-effect", has_text="Callers of blog/db: blog/web.").wait_for()


def test_projects_show_their_active_hosts_and_inactive_copies(page: Any, node: Host, audit: Audit) -> None:
    node.register("db", "b", "10.0.0.2", "shop", ttl=None, host="h2")
    response = node.request("PUT", "projects/shop", {"active_hosts": {"db": "h1"}})
    assert response.status == 204, response.body
    sign_in(page, node.url, node.token, "/projects")

    row = page.locator("#projects .copy[data-key='shop/db']")
    row.wait_for()
    assert row.locator("span").all_inner_texts() == ["shop/db", "shared", "h1", "h1", "h2 (inactive)"]
    audit("projects")

    row.click()
    page.locator("#policy", has_text="h2 (inactive)").wait_for()
    assert "another host is active" in page.locator("#table .instance", has_text="inactive").inner_text()
    audit("inactive")
    node.request("DELETE", "namespaces/shop/services/db/instances/b")


@pytest.mark.long
def test_map_of_200_services_shows_one_project_and_its_neighbors(page: Any, node: Host, audit: Audit) -> None:
    """This comes last, because its services stay."""
    chance = random.Random(1)
    projects = {f"team-{number}": [f"team-{number}/app-{each}" for each in range(8)] for number in range(20)}
    projects["legacy"] = [f"legacy/program-with-a-long-name-{each}" for each in range(34)]
    tallies = [tally("team-3/app-0", "team-7/app-5", 40, private=40)]
    for project, names in projects.items():
        for name in names:
            node.register(name.partition("/")[2], "a", "10.0.0.1", project, ttl=None)
        tallies += [tally(*chance.sample(names, 2), port=port) for port in range(1, 10)]
        tallies += [tally(names[1], "shop/api"), tally(names[2], chance.choice(projects["team-7"]))]
    report_calls(node, "h1", tallies)
    sign_in(page, node.url, node.token, "/map")

    box(page, "team-7/app-5").get_by_text("40 refused").wait_for()
    assert arrows(page, "refused") == {"left team-3 > team-7/app-5"}
    audit("large")
    for project in ("legacy", "shop", "team-1", "team-7"):
        page.locator("#map-project").select_option(project)
        page.locator("#map .frame:not(.neighbor)", has_text=project).wait_for()
        assert page.locator("#map .box").count() <= 40
        assert page.evaluate(COLLISIONS) == []
        audit(project)

    visit(page, "/map?project=legacy")
    page.locator("#map-summary", has_text="10 more services are not drawn").wait_for()
    page.locator("#find").fill("name-33")
    box(page, "legacy/program-with-a-long-name-33").wait_for()
