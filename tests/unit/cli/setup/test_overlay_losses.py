"""What ``overlay remove`` lists before it asks."""

from discovery.api.schema.responses.calls import CallerName, Calls, CallView
from discovery.api.schema.responses.projects import CopyView, ProjectList, ServiceHosts
from discovery.cli.setup import overlay_losses
from discovery.client.service_names import Service


def hosts(name: str, **roles: str) -> ServiceHosts:
    return ServiceHosts("shop", name, None, False, [CopyView(host, role, "ready") for host, role in roles.items()])


def call(caller: str, host: str, service: str) -> CallView:
    return CallView("shop", service, "", "80/tcp", CallerName("service", "shop", caller), [host], 1, 0, {}, 0, 0)


PROJECTS = ProjectList(
    [], [hosts("cache", n1="active", w1="inactive"), hosts("db", w1="active", n1="inactive"), hosts("q", w1="standby")]
)


def test_standby_is_an_inactive_copy_too():
    assert overlay_losses.inactive_copies("w1", PROJECTS) == ["cache.shop", "q.shop"]


def test_losses_name_the_calls_that_cross_hosts():
    calls = Calls([call("web", "n1", "db"), call("job", "w1", "db"), call("db", "w1", "cache")], [], [], [])
    lines = overlay_losses.describe("w1", {Service("shop", "db"), Service("shop", "cache")}, PROJECTS, calls)
    assert lines[1:] == [
        "  active: shop/db, called by shop/web",
        "  called from w1: shop/cache",
        "  inactive: cache.shop, q.shop (fenced only until the next reboot)",
        "Containers that start later on the networks of those copies will get no calls from their neighbors.",
    ]


def test_missing_counts_are_not_taken_for_a_lack_of_callers():
    assert "did not name their callers" in overlay_losses.describe("w1", set(), PROJECTS, None)[-1]
