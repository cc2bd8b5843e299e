"""What one change in a real Consul costs ``discovery sync consul``, and that it misses none."""

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import pytest

from discovery.integrations.syncs.consul import adapter, client, convert, objects
from discovery.integrations.syncs.consul.adapter import ConsulAdapter
from discovery.integrations.syncs.consul.client import ConsulClient, Response
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.engine.adapter import Record
from discovery.integrations.syncs.engine.model import SourceUnavailable
from harness.consul.server import MANAGEMENT_TOKEN, Consul, running_consul
from harness.consul.sync import fill_catalog
from harness.waiting import eventually

WAIT_S = 60


class Follower(ConsulClient):
    """An adapter's client and sink.

    Attributes:
        reads: the path and the size of each response, except those that check the leader.
        waits_after: the index of its last blocking query.
    """

    def __init__(self, consul: Consul, selection: CopiedServices, token: str) -> None:
        super().__init__([consul.url], lambda: token)
        self.consul, self.selection = consul, selection
        self.records: dict[str, Record] = {}
        self.reads: list[tuple[str, int]] = []
        self.failure = ""
        self.waits_after = 0

    def _send(self, url: str, method: str, path: str, params: Any, *arguments: Any) -> Response:
        self.waits_after = int((params or {}).get("index", self.waits_after))
        response = super()._send(url, method, path, params, *arguments)
        if path != "/v1/catalog/service/consul":
            self.reads.append((path, len(response.body)))
        return response

    def replace(self, entries: Iterable[Record]) -> None:
        self.records = {record.path: record for record in entries}

    def update(self, entries: Iterable[Record] = (), deleted: Iterable[str] = ()) -> None:
        records = self.records | {record.path: record for record in entries}
        self.records = {path: records[path] for path in records.keys() - set(deleted)}

    def run(self, stopped: threading.Event) -> None:
        try:
            ConsulAdapter(self, self.selection).follow("", self, stopped)
        except SourceUnavailable as error:
            self.failure = str(error)

    def _catalog(self, query: str = "") -> Any:
        return self.consul.request("GET", objects.DUMP_PATH + query, headers={"X-Consul-Token": MANAGEMENT_TOKEN})

    def wait(self) -> None:
        """Wait until the adapter waits for the next change."""

        def is_waiting() -> bool:
            return self.waits_after == int(self._catalog('?filter=Node==""').headers["x-consul-index"])

        eventually(lambda: self.failure or is_waiting(), WAIT_S, "the next query")

    def catch_up(self) -> None:
        """Wait for the adapter, and compare its records with the whole catalog."""
        self.wait()
        entries = (entry for node in objects.DUMP.decode(self._catalog().body) for entry in node.entries())
        expected = {entry.path: convert.record(entry) for entry in entries if self.selection.mirrors(entry)}
        assert (self.failure, self.records) == ("", expected)

    def reads_for(self, change: Callable[[], object]) -> list[tuple[str, int]]:
        before, self.reads = self.records, []
        change()
        self.catch_up()
        assert self.records != before
        return list(self.reads)


@contextlib.contextmanager
def following(consul: Consul, token: str = MANAGEMENT_TOKEN, **selection: Any) -> Iterator[Follower]:
    stopped = threading.Event()
    with contextlib.closing(Follower(consul, CopiedServices(**selection), token)) as follower:
        thread = threading.Thread(target=follower.run, args=(stopped,))
        thread.start()
        try:
            follower.catch_up()
            yield follower
        finally:
            stopped.set()
            register(consul, "b", "db", {"ID": "wake", "Port": follower.waits_after})
            thread.join()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consul]:
    with running_consul(tmp_path_factory.mktemp("consul"), acl=True) as consul:
        # Seconds after its start, the agent adds its addresses to its node. That write would count as a test's change.
        own_node = f"/v1/catalog/node/{consul.id}"
        eventually(lambda: consul.call("GET", own_node)["Node"]["TaggedAddresses"], WAIT_S, "the agent's first sync")
        yield consul


@pytest.fixture
def consul(server: Consul, monkeypatch: pytest.MonkeyPatch) -> Consul:
    monkeypatch.setattr(client, "QUERY_GAP_S", 0.0)
    monkeypatch.setattr(client, "WAIT_S", 600)
    monkeypatch.setattr(adapter, "QUERY_GAP_S", 0.0)
    for node in server.call("GET", "/v1/catalog/nodes"):
        if node["Node"] != server.id:
            deregister(server, node["Node"])
    for node in "ab":
        register(server, node, "Web", Check=check("c", "passing", "Web"))
        register(server, node, "db")
    return server


@pytest.fixture
def by_service(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make even a small catalog count as large."""
    monkeypatch.setattr(adapter, "REQUEST_COST_BYTES", 0)


def register(consul: Consul, node: str, name: str, service: dict[str, Any] | None = None, **fields: Any) -> None:
    body = {"Node": node, "Address": "10.1.0.1", "Service": {"Service": name, "Port": 80, **(service or {})}}
    consul.call("PUT", "/v1/catalog/register", body | fields)


def deregister(consul: Consul, node: str, **fields: str) -> None:
    consul.call("PUT", "/v1/catalog/deregister", {"Node": node, **fields})


def check(id: str, status: str, service_id: str = "") -> dict[str, str]:
    return {"CheckID": id, "Name": id, "Status": status, "ServiceID": service_id}


def set_node(consul: Consul, **fields: Any) -> None:
    consul.call("PUT", "/v1/catalog/register", {"Node": "a", "Address": "10.1.0.1", **fields})


@pytest.mark.parametrize(("names", "services"), [((), (5, 5)), (("web",), (40, 160))], ids=["all", "selected"])
def test_change_needs_the_same_reads_with_more_instances_of_other_services(
    consul: Consul, names: tuple[str, ...], services: tuple[int, int]
) -> None:
    requests, sizes = [], []
    for instances, count in zip((400, 1600), services, strict=True):
        fill_catalog(consul, instances, count)
        with following(consul, names=names) as follower:
            reads = follower.reads_for(partial(register, consul, "a", "Web", {"Port": instances}))
        requests.append(sorted(path for path, _ in reads))
        sizes.append(sum(size for _, size in reads))
    assert requests[1] == requests[0]
    node_names = 0 if names else (1600 - 400) * len('"host99",')  # a summary names the node of each instance
    assert sizes[1] - node_names == pytest.approx(sizes[0], rel=0.02)


@pytest.mark.usefixtures("by_service")
def test_each_kind_of_change_arrives_without_a_read_of_the_catalog(consul: Consul) -> None:
    changes: list[Callable[[], object]] = [
        lambda: register(consul, "a", "Web", {"Port": 81}),
        lambda: register(consul, "a", "Web", {"Tags": ["v2"]}),
        lambda: register(consul, "a", "Web", {"Meta": {"v": "2"}}),
        lambda: register(consul, "a", "Web", {"Weights": {"Passing": 5, "Warning": 1}}),
        lambda: register(consul, "b", "Web", {"Address": "10.2.0.1"}),
        lambda: set_node(consul, Address="10.1.0.2"),
        lambda: set_node(consul, NodeMeta={"rack": "2"}),
        lambda: set_node(consul, Check=check("c", "critical", "Web")),
        lambda: set_node(consul, Check=check("new", "passing", "db")),
        lambda: set_node(consul, Check=check("disk", "passing")),
        lambda: set_node(consul, Check=check("disk", "critical")),
        lambda: deregister(consul, "a", CheckID="disk"),
        lambda: deregister(consul, "a", CheckID="c"),
        lambda: register(consul, "c", "WEB"),
        lambda: register(consul, "c", "New.Name/é ?"),
        lambda: deregister(consul, "b", ServiceID="db"),
        lambda: deregister(consul, "a", ServiceID="db"),
        lambda: register(consul, "a", "db"),
        lambda: deregister(consul, "c"),
    ]
    with following(consul) as follower:
        for change in changes:
            assert objects.DUMP_PATH not in dict(follower.reads_for(change))


def operation(kind: str, verb: str, **fields: Any) -> dict[str, Any]:
    """Return an operation of a transaction on the node ``a``."""
    if kind == "Check":
        return {kind: {"Verb": verb, kind: {"Node": "a", **fields}}}
    return {kind: {"Verb": verb, "Node": "a", kind: fields}}


MOVE = operation("Service", "set", ID="unchecked", Service="db")
MOVE_CHECK = operation("Check", "set", **check("c", "passing", "db"))
UNINDEXED_CHANGES = {
    "instance moves": [MOVE],
    "instance moves to a new service": [operation("Service", "set", ID="unchecked", Service="new")],
    "instance moves and is deleted": [MOVE, operation("Service", "delete", ID="unchecked", Service="db")],
    "instance moves to a name that no URL can have": [operation("Service", "set", ID="unchecked", Service="no//url")],
    "check moves": [MOVE_CHECK],
    "check moves and is deleted": [MOVE_CHECK, operation("Check", "delete", CheckID="c")],
    "node check moves": [operation("Check", "set", **check("disk", "critical", "db"))],
}


@pytest.mark.usefixtures("by_service")
@pytest.mark.parametrize("selection", [{}, {"excluded": ("db",)}, {"names": ("web",)}], ids=["all", "exclude", "only"])
@pytest.mark.parametrize("change", UNINDEXED_CHANGES)
def test_change_that_the_index_of_a_service_misses_arrives(consul: Consul, selection: Any, change: str) -> None:
    register(consul, "a", "Web", {"ID": "unchecked"}, Check=check("disk", "critical"))
    with following(consul, **selection) as follower:
        follower.reads_for(lambda: consul.call("PUT", "/v1/txn", UNINDEXED_CHANGES[change]))


@pytest.mark.usefixtures("by_service")
def test_move_of_a_check_with_an_unknown_status_arrives(consul: Consul) -> None:
    set_node(consul, Check=check("c", "unknown", "Web"))
    with following(consul, excluded=("db",)) as follower:
        follower.reads_for(lambda: set_node(consul, Check=check("c", "unknown", "db")))


@pytest.mark.usefixtures("by_service")
def test_deletion_of_a_check_whose_instance_has_moved_arrives(consul: Consul) -> None:
    with following(consul, names=("db",)) as follower:
        follower.reads_for(lambda: register(consul, "a", "db", {"ID": "Web"}))
        follower.reads_for(lambda: deregister(consul, "a", CheckID="c"))  # Consul updates the index of Web


@pytest.mark.usefixtures("by_service")
@pytest.mark.parametrize("name", ["My_App", "no//url", "-a", "a" * 64, 'é"\\'])
@pytest.mark.parametrize("spell", [str.upper, convert.label], ids=["name", "label"])
def test_selected_service_whose_name_is_not_a_label_arrives(consul: Consul, name: str, spell: Any) -> None:
    with following(consul, names=("web", spell(name))) as follower:
        follower.reads_for(lambda: register(consul, "a", name, {"ID": "x"}))
        follower.reads_for(lambda: register(consul, "a", name, {"ID": "x", "Port": 81}))
        follower.reads_for(lambda: register(consul, "a", "db", {"ID": "x"}))


@pytest.mark.usefixtures("by_service")
def test_restored_snapshot_arrives(consul: Consul) -> None:
    headers = {"X-Consul-Token": MANAGEMENT_TOKEN}
    snapshot = consul.request("GET", "/v1/snapshot", headers=headers).body
    with following(consul) as follower:
        follower.reads_for(lambda: register(consul, "a", "Web", {"Port": 81}))
        follower.reads_for(lambda: consul.request("PUT", "/v1/snapshot", snapshot, headers=headers))


@pytest.mark.usefixtures("by_service")
def test_instances_that_a_new_acl_rule_shows_arrive(consul: Consul) -> None:
    rules = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'
    token = consul.create_acl_token(rules + 'node "c" { policy = "deny" }')
    policy = token["Policies"][0]
    with following(consul, token["SecretID"]) as follower:
        register(consul, "c", "Web")
        follower.wait()
        assert "c/Web" not in follower.records
        consul.call("PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": policy["Name"], "Rules": rules})
        follower.reads_for(lambda: register(consul, "a", "db", {"Port": 81}))


@pytest.mark.usefixtures("by_service")
@pytest.mark.parametrize("hidden", ['service "db"', 'node "b"'])
def test_instances_that_acls_hide_are_not_removed(consul: Consul, hidden: str) -> None:
    rules = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'
    token = consul.create_acl_token(rules)
    policy = token["Policies"][0]
    with following(consul, token["SecretID"]) as follower:
        follower.reads_for(lambda: register(consul, "a", "Web", {"Port": 81}))
        body = {"Name": policy["Name"], "Rules": f'{rules}{hidden} {{ policy = "deny" }}'}
        consul.call("PUT", f"/v1/acl/policy/{policy['ID']}", body)
        register(consul, "a", "Web", {"Port": 82})
        assert "may not read" in eventually(lambda: follower.failure, WAIT_S, "the failure")
        assert {"a/db", "b/db", "b/Web"} <= follower.records.keys()
