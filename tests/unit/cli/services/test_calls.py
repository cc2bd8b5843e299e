"""``discovery calls``, and the callers that other commands name."""

import json
import time

import pytest

from discovery.api.schema.responses.agents import Agents
from discovery.api.schema.responses.holds import Holds
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.base.traffic.projects import CallerGroup, PrivateContainer
from discovery.cli.common import callers
from discovery.cli.services import calls
from harness.api.filled import filled

NOT_FOUND = (404, {"title": "Not Found", "detail": "no such path"})


def call(callee="shop/db", caller="blog/web", *, age_s=3, refused_age_s=None, hosts=("n2",), **fields):
    """Return a row of the API. ``caller`` is a service, or another kind of caller."""
    namespace, _, service = callee.partition("/")
    who = {"kind": caller, "namespace": "", "service": "", "project": ""}
    if "/" in caller:
        own_namespace, own_service = caller.split("/")
        project = own_namespace.rpartition("--")[2]
        who = {"kind": "service", "namespace": own_namespace, "service": own_service, "project": project}
    reasons = fields.pop("reasons", {})
    now_ms = time.time() * 1000
    refused_ms = now_ms - 1000 * (age_s if refused_age_s is None else refused_age_s)
    row = {"namespace": namespace, "service": service, "address": "", "port": "5432/tcp", "caller": who}
    row |= {"hosts": list(hosts), "connections": 1100, "refused": sum(reasons.values()), "reasons": reasons}
    row |= {"last_seen_ms": int(now_ms - 1000 * age_s), "last_refused_ms": int(refused_ms) if reasons else 0}
    return row | fields


def answer(*rows, **hosts):
    return 200, {"calls": list(rows), "silent_hosts": [], "truncated_hosts": [], "uncounted_hosts": []} | hosts


def test_table_shows_each_caller_and_why_it_was_refused(server, cli):
    server.respond_with(
        answer(
            call(hosts=("n2", "n3"), age_s=90, reasons={"private": 1000, "closed": 1}),
            call(caller="host", age_s=7300),
            call("/", "container", address="10.210.1.9", port="other", age_s=200_000),
            call(caller="hidden", age_s=61),
        )
    )

    result = cli("calls")

    assert server.requests[0].path == "/api/v1/calls"
    assert result.stdout.splitlines() == [
        "SERVICE     CALLER           HOSTS   PORT      CONNECTIONS  LAST SEEN  REFUSED",
        "shop/db     blog/web         n2, n3  5432/tcp  1,100        1 min ago  "
        "1,000 (the project is private), 1 (nothing listens)",
        "shop/db     host n2          n2      5432/tcp  1,100        2 h ago    0",
        "10.210.1.9  container on n2  n2      other     1,100        2 d ago    0",
        "shop/db     hidden service   n2      5432/tcp  1,100        1 min ago  0",
    ]
    assert calls.UNSEEN in result.stderr


@pytest.mark.parametrize(
    ("arguments", "query"),
    [
        ("db.shop", "namespace=shop&service=db"),
        ("db -n shop", "namespace=shop&service=db"),
        ("db", "namespace=default&service=db"),
        ("-n Shop", "namespace=shop"),
    ],
)
def test_arguments_narrow_the_request(server, cli, arguments, query):
    server.respond_with(answer(call()))

    assert cli("calls", *arguments.split()).exit_code == 0
    assert [request.path for request in server.requests] == [f"/api/v1/calls?{query}"]


def test_json_is_the_answer_of_the_api(server, cli):
    response = answer(call(reasons={"private": 1}), silent_hosts=["n4"])
    server.respond_with(response)

    result = cli("calls", "--json")

    assert json.loads(result.stdout) == response[1]
    assert result.stderr == ""


def test_empty_list_names_the_hosts_whose_calls_are_missing(server, cli):
    server.respond_with(answer(silent_hosts=["n4"], truncated_hosts=["n6"], uncounted_hosts=["n5"]))

    result = cli("calls")

    assert result.exit_code == 0
    assert result.stdout == "no call has been counted\n"
    assert result.stderr.splitlines() == [
        "warning: calls are missing from the hosts that did not answer: n4",
        "warning: calls are missing from the hosts whose counts have reached their bound: n6",
        "warning: calls are missing from the hosts that have no container network, and count nothing: n5",
        f"note: {calls.UNSEEN}",
    ]


def test_service_without_calls_differs_from_an_unknown_one(server, cli):
    server.respond_with(answer(), (200, {}))
    assert cli("calls", "db.shop").stdout == "no call to shop/db has been counted\n"

    server.respond_with(answer(), NOT_FOUND)
    unknown = cli("calls", "db.shop")
    assert unknown.exit_code == 1
    assert "error: shop/db does not exist" in unknown.stderr


def test_reason_and_kind_of_caller_of_a_newer_server_are_printed(server, cli):
    row = call(reasons={"added_later": 3})
    server.respond_with(answer(row | {"caller": {"kind": "added_later"}}))

    result = cli("calls")

    assert result.exit_code == 0
    assert "3 (added_later)" in result.stdout
    assert "hidden service" in result.stdout


@pytest.mark.parametrize(
    ("arguments", "fields", "opening"),
    [
        ((), {}, "db.shop --to blog"),
        (("staging--shop/db", "staging--blog/web"), {}, "db.shop --to blog"),
        (("production--shop/db", "staging--blog/web"), {}, None),
        (("shop/db", "hidden"), {}, None),
        (("/",), {"address": "10.210.1.9"}, None),
        ((), {"age_s": 3600}, None),
        ((), {"refused_age_s": 60}, None),  # its later calls got through
        ((), {"reasons": {"closed": 1}}, None),
    ],
)
def test_only_a_current_refusal_that_an_opening_ends_gets_the_command(server, cli, arguments, fields, opening):
    row = call(*arguments, **{"reasons": {"private": 100}} | fields)
    server.respond_with(answer(row, row | {"port": "80/tcp"}))

    commands = [line.split("`")[1] for line in cli("calls").stderr.splitlines() if line.startswith("hint")]

    assert commands == ([f"discovery overlay open {opening}"] if opening else [])


@pytest.mark.parametrize("caller", ["host", "container"])
def test_refused_caller_outside_the_projects_gets_no_opening(server, cli, caller):
    server.respond_with(answer(call(caller=caller, reasons={"private": 1})))

    stderr = cli("calls").stderr

    assert "overlay open" not in stderr
    assert "`discovery explain shop/db --from CALLER`" in stderr
    assert "discovery.port" in stderr


def drain(server, cli, *responses, flags=()):
    """Drain an instance, and answer the requests that follow the change with ``responses``."""
    instance = filled(InstanceView, {"namespace": "shop", "service": "db", "id": "a", "status": "ready"})
    reads = [(200, filled(Holds, {})), (200, instance), (200, {"services": []})]
    server.respond_with(*reads, (200, instance | {"status": "draining"}), *responses)
    return cli("drain", "shop/db/a", *flags)


def test_drain_names_each_caller_once_and_the_latest_first(server, cli):
    rows = [
        call(age_s=7300),
        call(port="80/tcp", age_s=130),
        call(caller="host", age_s=70, reasons={"no_instance": 1100}),
        call(caller="spy/web", reasons={"private": 1100}),
        call("shop/cart"),
    ]

    result = drain(server, cli, answer(*rows, silent_hosts=["n4"]))

    assert result.stdout == "shop/db/a: ready -> draining\n"
    assert result.stderr.splitlines() == [
        "note: this affects the callers of shop/db: host n2 (1 min ago), blog/web (2 min ago)",
        "warning: calls are missing from the hosts that did not answer: n4",
        "hint: not every call is counted; see `discovery calls`",
    ]
    assert [request.method for request in server.requests[-2:]] == ["PUT", "GET"]
    assert server.requests[-1].path == "/api/v1/calls?namespace=shop&service=db"


@pytest.mark.parametrize(
    ("response", "stderr"),
    [
        (answer(), ""),
        ((503, {}), f"hint: {callers.UNKNOWN}\n"),
        ((403, {}), f"hint: {callers.UNKNOWN}\n"),
        ((200, b"<html>"), f"hint: {callers.UNKNOWN}\n"),
    ],
)
def test_drain_succeeds_without_the_callers(server, cli, response, stderr):
    result = drain(server, cli, response)

    assert result.exit_code == 0
    assert result.stdout == "shop/db/a: ready -> draining\n"
    assert result.stderr == stderr


def test_drain_does_not_wait_for_a_slow_answer(server, cli, monkeypatch):
    next_response = server.next_response

    def hang_on_calls():
        if "/calls" in server.requests[-1].path:
            server.gate.acquire()
        return next_response()

    monkeypatch.undo()  # wait only as long as the product does
    monkeypatch.setattr(server, "next_response", hang_on_calls)
    started_s = time.monotonic()
    result = drain(server, cli, answer(call()), flags=["--timeout", "60"])
    elapsed_s = time.monotonic() - started_s
    server.gate.release()

    assert elapsed_s < 10
    assert result.exit_code == 0
    assert result.stderr == f"hint: {callers.UNKNOWN}\n"


def test_drain_with_json_does_not_ask_for_the_callers(server, cli):
    result = drain(server, cli, answer(call()), flags=["--json"])

    assert result.stderr == ""
    assert server.requests[-1].method == "PUT"


def private(namespace, service, networks=("net",), **access):
    container = PrivateContainer(service, CallerGroup(namespace.rpartition("--")[2], networks), **access)
    return {"namespace": namespace, "service": service, "host": "n1", "meta": container.to_meta()}


INSTANCES = [
    private("shop", "db"),
    private("shop", "api"),
    private("shop", "web", networks=("front",), open_ports=("5432/tcp",)),
    private("shop", "cart", open_to=("blog",)),
    private("staging--shop", "db"),
    {"namespace": "default", "service": "plain", "host": "n1", "meta": {}},
]


@pytest.mark.parametrize(
    ("opening", "row", "is_named"),
    [
        ("db.shop blog", call(), True),
        ("shop blog", call(), True),
        ("* blog", call(), True),
        ("db.shop *", call(caller="host"), True),
        ("db.shop blog", call("staging--shop/db", "staging--blog/web"), True),
        ("db.shop shop", call(caller="shop/web"), True),  # on another network
        ("db.shop *", call(caller="shop/api"), False),
        ("db.shop *", call(caller="shop/one-off"), False),
        ("db.shop *", call(caller="host", hosts=["n1"]), False),
        ("db.shop *", call(caller="monitoring/probe"), False),  # it has an opening of its own
        ("db.shop blog", call(caller="wiki/web"), False),
        ("db.shop blog", call(reasons={"no_instance": 1100}), False),
        ("db.shop blog", call("shop/api"), False),
        ("shop blog", call("shop/web"), False),
        ("shop blog", call("shop/cart"), False),
        ("* blog", call("default/plain"), False),
    ],
)
def test_close_names_only_the_callers_that_need_the_opening(server, cli, opening, row, is_named):
    target, caller = opening.split()
    remaining = {"openings": [{"target": "*", "caller": "monitoring"}]}
    hosts, instances = filled(Agents, {}), filled(Instances, {"instances": INSTANCES})
    server.respond_with((204, b""), (200, remaining), (200, hosts), answer(row), (200, instances))

    result = cli("overlay", "close", target, "--to", caller)

    assert result.exit_code == 0
    assert result.stdout == f"removed the opening of {target} to {caller}\n"
    assert ("this affects the callers of" in result.stderr) == is_named
