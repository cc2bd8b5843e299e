"""Selection policies from the command line to DNS, HTTP and the Python client, on a real node and edge."""

import json
from collections import Counter

import pytest
from click.testing import Result

from discovery.client import Client, Selection
from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

PICKS, QUERIES = 5_000, 500  # the client picks at random, and DNS follows a schedule
TOLERANCE = 0.03  # seven standard deviations of the picks
VERSIONS = {"10.0.1.1": "v1", "10.0.1.2": "v1", "10.0.2.1": "v2", "10.0.2.2": "v2", "10.0.2.3": "v2"}


pytestmark = pytest.mark.serve("--locality", "eu/a")


def cli(node: Node, line: str, code: int = 0) -> Result:
    return run_cli("--server", node.url, "service", *line.split(), code=code)


def ids(selection: Selection) -> list[str]:
    return [instance.id for group in selection.groups for instance in group.instances]


def test_first_record_and_pick_follow_the_split(node: Node) -> None:
    for address, version in VERSIONS.items():
        node.register("web", address, address, tags=[version], ttl=None)
    with Client(node.url) as client, client.watch("web") as cache:
        result = cli(node, "split web v1=90 v2=10")
        assert result.stdout.split("\n")[1:] == ["v1   90%    2      90%", "v2   10%    3      10%", ""]
        assert result.stderr.startswith("hint: clients of Consul's API")
        eventually(lambda: len(cache.select().groups) == 2)
        assert client.select("web") == cache.select()
        samplers = {QUERIES: lambda: node.query("web.default").answers[0], PICKS: lambda: cache.pick().address}
        for count, sample in samplers.items():
            versions = Counter(VERSIONS[sample()] for _ in range(count))
            assert versions["v2"] / count == pytest.approx(0.1, abs=TOLERANCE)

        cli(node, "split web v1=100 v2=0")
        assert {VERSIONS[client.pick("web").address] for _ in range(50)} == {"v1"}
        assert {VERSIONS[address] for address in node.query("web.default").answers} == {"v1"}
        assert "split default/web v1=100 v2=0" in cli(node, "split web --clear").stderr
        assert set(node.query("web.default").answers) == set(VERSIONS)
        eventually(lambda: ids(cache.select()) == list(VERSIONS))


def test_policy_settings_are_set_kept_and_unset(node: Node) -> None:
    cli(node, "split db --clear", code=1)
    cli(node, "show db", code=1)
    cli(
        node,
        "set db --prefer host --prefer Zone,region --prefer-min 2 --use-priority --use-weight --alias db.cluster.local",
    )
    assert json.loads(cli(node, "split db a=b=99.5% c=0.5 --json").stdout)["split"] == {"a=b": 99.5, "c": 0.5}
    shown = dict(line.split(None, 1) for line in cli(node, "set db --no-use-weight").stdout.splitlines())
    names = ("prefer", "prefer_min", "use_priority", "use_weight", "split", "aliases")
    assert [shown[name] for name in names] == [
        "host,zone,region",
        "2",
        "true",
        "false",
        "a=b=99.5 c=0.5",
        "db.cluster.local",
    ]
    view = json.loads(cli(node, "set db --unset prefer --unset use-priority --unset split --unset alias --json").stdout)
    assert [view[name] for name in names] == [[], 1, False, False, {}, []]


def test_edge_selects_at_its_own_position_and_cache_fails_over(secured: SecuredCluster, node: Node) -> None:
    edge = secured.join("--locality", "eu/b")
    with Client(node.url) as registrar:
        registrar.register("near", id="a", address="10.0.0.1", locality="eu/a", ttl=600)
        registrar.register_many(
            [{"service": "near", "id": "b", "address": "10.0.0.2", "host": "h2", "locality": "eu/b"}], ttl=600
        )
        cli(node, "set near --prefer zone")
        with Client([edge.url, node.url], token_file=secured.token_file) as client, client.watch("near") as cache:
            eventually(lambda: cache.select().steps)
            assert (cache.pick().host, cache.pick().locality, client.pick("near").id) == ("h2", "eu/b", "b")
            body = edge.request("GET", "namespaces/default/services/near/selection").json()
            assert body["position"] == {"host": "e1", "locality": "eu/b"}
            assert [instance["id"] for instance in body["groups"][0]["instances"]] == ["b"]
            edge.close()
            eventually(lambda: ids(cache.select()) == ["a"])
            assert cache.select().host == node.id


def test_put_of_one_setting_does_not_erase_the_others(node: Node) -> None:
    path = "namespaces/default/services/cart"
    node.register("cart", "b", "10.0.3.1", tags=["blue"], ttl=None)
    node.register("cart", "g", "10.0.3.2", tags=["green"], ttl=None)
    cli(node, "split cart blue=100 green=0")
    cli(node, "set cart --min-healthy 0.5")

    refused = node.request("PUT", path, {"dns_ttl": 2})
    assert refused.status == 409
    assert "min_healthy, split" in refused.json()["detail"]
    assert node.query("cart.default").answers == ("10.0.3.1",)

    assert node.request("PUT", path, {"dns_ttl": 2, "split": {}, "min_healthy": None}).status == 200
    revision = node.request("GET", path).json()["revision"]
    assert node.request("PUT", f"{path}?if_revision={revision}", {}).json()["dns_ttl"] is None


def test_split_with_a_mistyped_tag_changes_nothing(node: Node) -> None:
    cli(node, "split pay blue=100 green=0")  # before any instance exists
    node.register("pay", "b", "10.0.4.1", tags=["blue"], ttl=None)
    node.register("pay", "g", "10.0.4.2", tags=["green"], ttl=None)
    for shares in ("bleu=100 green=0", "bleu=90 green=10"):
        assert "did you mean 'blue'?" in cli(node, f"split pay {shares}", code=1).stderr
        assert node.query("pay.default").answers == ("10.0.4.1",)

    cli(node, "split pay blue=90 green=0 canary=10")
    assert "the split has no effect" in cli(node, "split pay bleu=100 green=0 --force").stderr


def test_second_alias_does_not_drop_the_first(node: Node) -> None:
    def aliases(arguments: str) -> list[str]:
        return list(json.loads(cli(node, f"{arguments} --json").stdout)["aliases"])

    cli(node, "set mail --alias smtp.cluster.local")
    error = cli(node, "set mail --alias imap.cluster.local", code=1).stderr
    assert "--alias smtp.cluster.local" in error
    assert aliases("show mail") == ["smtp.cluster.local"]

    assert len(aliases("set mail --alias SMTP.cluster.local. --alias imap.cluster.local")) == 2
    assert aliases("set mail --unset alias --alias pop.cluster.local") == ["pop.cluster.local"]
