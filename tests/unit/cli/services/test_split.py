"""``discovery service split`` and the policy options of ``discovery service set``."""

import json
import shlex
from typing import Any

import pytest

from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.cli.services import split
from discovery.client import Instance
from harness.api import service_views

CURRENT = json.loads(encode(views.service("default", "web", None, (0, 0), 0, "local")))


def instance(*tags: str, **fields: Any) -> Instance:
    return Instance("default", "web", "a", ("10.0.0.1",), tags=tags, **fields)


@pytest.mark.parametrize(
    ("pairs", "shares"),
    [
        ("v1=90% v2=10", {"v1": 90, "v2": 10}),
        ("a=33.33 b=33.330 c=33.34", {"a": 33.33, "b": 33.33, "c": 33.34}),
        ("version=1=.5 version=2=99.5% old=0", {"version=1": 0.5, "version=2": 99.5, "old": 0}),
    ],
)
def test_shares_are_parsed_and_formatted(pairs: str, shares: dict[str, float]) -> None:
    assert split.parse(pairs.split()) == shares
    assert split.parse(shlex.split(split.format_split(shares))) == shares


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("split web v1=0.9 v2=0.1", "add up to 1%"),
        ("split web v1=90,v2=10", "separate argument"),
        ("split web v1=50 v1=50", "twice"),
        ("split web v1", "TAG=PERCENT"),
        ("split web =100", "TAG=PERCENT"),
        *((f"split web v1={share}", "0 to 100") for share in ("", "%", ".", "-1", "101", "1e2", "nan", "99.999")),
        ("split v1=0 v2=100", "the service comes first"),
        ("split web v1=100 --clear", "either"),
        ("split web --if-revision 3", "needs shares"),
        ("set web --prefer rack", "host, zone, region"),
        ("set web --prefer ''", "host, zone, region"),
        ("set web --dns-ttl 3 --unset dns-ttl", "both set and unset"),
    ],
)
def test_usage_error_sends_nothing(cli: Any, server: Any, arguments: str, message: str) -> None:
    result = cli("service", *shlex.split(arguments))
    assert (result.exit_code, server.requests) == (2, [])
    assert message in result.stderr


@pytest.mark.parametrize(
    ("shares", "traffic", "warnings"),
    [
        ({"blue": 0, "green": 100}, [0, 100], []),
        ({"green": 100}, [100], ["2 ready instances get no traffic, for lack of a tag in the split (tags: 'blue')"]),
        ({"blue": 60, "green": 20, "v3": 20}, [75, 25, 0], ["no instance has the tag 'v3', so its 20% go to"]),
        ({"blue": 90, "green": 0, "red": 10}, [100, 0, 0], ["the tag 'red' has no ready instance, so its 10% go to"]),
        ({"blue": 90, "GREEN": 10}, [100, 0], ["no instance has the tag 'GREEN'", "1 ready instance gets no traffic"]),
        ({"blue": 0, "gren": 100}, [66.67, 0], ["no instance has the tag 'gren'", "no effect: traffic goes to all"]),
    ],
)
def test_report_warns_of_unexpected_traffic(shares: Any, traffic: list[float], warnings: list[str]) -> None:
    instances = [instance("blue"), instance("blue"), instance("green"), instance("red", status="not_ready")]
    report = split.report("default/web", service_views.service(split=shares), instances)
    assert [row.traffic for row in report.rows] == traffic
    assert len(report.warnings) == len(warnings)
    assert all(part in warning for part, warning in zip(warnings, report.warnings, strict=True))


@pytest.mark.parametrize(
    ("shares", "reason"),
    [
        ({"blue": 0, "gren": 100}, "all instances would get traffic; did you mean 'green'?"),
        ({"blue": 0, "green": 0, "v3": 100}, "all instances would get traffic"),
        ({"blue": 90, "GREEN": 10}, "would get none; did you mean 'green'?"),
        ({"blue": 90, "green": 0, "v3": 10}, ""),
        ({"blue": 100, "gone": 0}, ""),
    ],
)
def test_share_for_an_unknown_tag_is_refused_if_it_misdirects_traffic(shares: Any, reason: str) -> None:
    found = split.mistyped_tag(shares, [instance("blue"), instance("green", status="not_ready")])
    assert found.endswith(reason)
    assert bool(found) == bool(reason)


def test_report_names_standbys_and_an_empty_service() -> None:
    settings = service_views.service(split={"v1": 90, "v2": 10}, use_priority=True)
    assert (
        "'v2' has only standbys"
        in split.report("web", settings, [instance("v1"), instance("v2", priority=1)]).warnings[0]
    )
    assert "check the name" in split.report("wbe", settings, []).warnings[0]


def test_split_keeps_a_concurrent_change_and_escapes_tags(cli: Any, server: Any) -> None:
    tag = "\x1b[2J"
    changed = CURRENT | {"revision": 7, "dns_ttl": 3, "split": {f"{tag}old": 100}}
    written = changed | {"revision": 8, "split": {tag: 100}}
    server.respond_with(
        (200, CURRENT), (412, {}), (200, changed), (200, written), (200, {"instances": [], "revision": 8})
    )
    result = cli("service", "split", "web", f"{tag}=100", "--force")
    body = json.loads(server.requests[3].body)
    assert (result.exit_code, body["dns_ttl"], body["split"]) == (0, 3, {tag: 100})
    assert server.requests[3].path.endswith("if_revision=7")
    assert "\\x1b[2J  100%" in result.stdout
    assert "to undo that, run: discovery service split default/web '\\x1b[2Jold=100'" in result.stderr
    server.respond_with((200, written))
    assert "\\x1b[2J=100" in cli("service", "show", "web").stdout


def test_failed_listing_says_that_the_split_is_set(cli: Any, server: Any) -> None:
    server.respond_with((200, CURRENT), (200, CURRENT | {"split": {"v1": 100}}), (429, {"detail": "slow down"}))
    result = cli("service", "split", "web", "v1=100", "--force")
    assert result.exit_code == 1
    assert "the split is set, but" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "failover"),
    [
        ("set web --failover West,north --failover *", ["west", "north", "*"]),
        ("set web --dns-ttl 2", ["east"]),
        ("set web --unset prefer", ["east"]),
        ("split web --clear", ["east"]),
        ("set web --unset failover", None),
    ],
)
def test_failover_is_replaced_kept_or_cleared(cli: Any, server: Any, arguments: str, failover: object) -> None:
    server.respond_with((200, CURRENT | {"failover": ["east"]}))
    assert cli("service", *arguments.split()).exit_code == 0
    assert server.requests[-1].json().get("failover") == failover
    assert ["failover", "east"] in map(str.split, cli("service", "show", "web").stdout.splitlines())


def test_empty_failover_names_the_option_that_clears_it(cli: Any, server: Any) -> None:
    result = cli("service", "set", "web", "--failover", "")
    assert (result.exit_code, "--unset failover" in result.stderr, server.requests) == (2, True, [])
