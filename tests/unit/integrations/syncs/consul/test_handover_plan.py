"""The steps of a handover."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.integrations.syncs.consul import handover_plan
from discovery.integrations.syncs.consul.handover_plan import COPY_META_KEY, Registrations, steps
from discovery.integrations.syncs.consul.objects import Check, NamedPort, Service, Weights

EMPTY = Registrations({}, {})
TASK = Service("_nomad-task-1", "shop", port=80, meta={"external-source": "nomad"})
AGENT = Service("_nomad-client-1", "nomad-client", port=4646)


def agent(*items: Service | Check) -> Registrations:
    services = {item.id: item for item in items if isinstance(item, Service)}
    return Registrations(services, {item.check_id: item for item in items if isinstance(item, Check)})


def nomad_check(service: Service, status: str = "passing") -> Check:
    return Check(f"_nomad-check-{service.service}", status=status, service_id=service.id)


def paths(old: Registrations, new: Registrations = EMPTY, **options: Any) -> list[str]:
    return [step.path.removeprefix("/v1/agent/") for step in steps(old, new, 60, **options) if step.path]


def test_only_what_is_missing_is_copied_and_node_checks_first() -> None:
    shared = Service("file", "web", port=80), Check("service:file", service_id="file")
    old = agent(
        *shared,
        Service("app", "web", port=80),
        Service("proxy", "web-proxy", kind="connect-proxy"),
        Check("service:app", status="warning", service_id="app"),
        Check("extra", service_id="file"),
        Check("service:proxy", service_id="proxy"),
        Check("serfHealth"),
        Check("_node_maintenance", notes="a b"),
    )
    assert paths(old, agent(*shared)) == ["maintenance?enable=true&reason=a%20b", "check/register", "service/register"]
    check = {"CheckID": "service:app", "Name": "service:app", "Status": "warning", "TTL": "60.000s"}
    check["Notes"] = "(copied by consul-handover)"
    assert list(steps(old, agent(*shared), 60))[2].body == {"ID": "app", "Name": "web", "Port": 80, "Checks": [check]}


@pytest.mark.parametrize(
    ("version", "fields"),
    [
        ("1.7.3", {"Port"}),
        ("1.10.0+ent", {"Port", "SocketPath"}),
        ("1.21.5", {"Port", "SocketPath", "Locality"}),
        ("1.22.0", {"Ports", "SocketPath", "Locality"}),
        ("2.0.0", {"Ports", "SocketPath", "Locality"}),
    ],
)
def test_consul_gets_the_fields_that_its_release_has(version: str, fields: set[str]) -> None:
    ports = NamedPort(81, "admin"), NamedPort(80, "http", default=True)
    service = Service("a", "web", port=80, ports=ports, locality={"Region": "eu"}, socket_path="/run/a")
    (step,) = steps(agent(service), EMPTY, 60, back=True, unknown=handover_plan.unknown_fields(version))
    assert step.body.keys() - {"ID", "Name", "Checks"} == fields
    assert (step.body.get("Port", 80), "without" in step.text) == (80, "Ports" not in fields)


def test_copy_of_a_task_differs_from_nomads_service_and_keeps_its_checks() -> None:
    (step,) = steps(agent(TASK, nomad_check(TASK, "critical")), EMPTY, 60)
    assert step.body["Meta"] == {"external-source": "nomad", COPY_META_KEY: "copy"}
    assert [(item["CheckID"], item["Status"]) for item in step.body["Checks"]] == [("_nomad-check-shop", "critical")]


def test_failing_nomad_agent_gets_no_copy() -> None:
    old = agent(AGENT, nomad_check(AGENT, "critical"))
    assert paths(old) == []
    assert paths(old, agent(replace(AGENT, meta={COPY_META_KEY: "copy"}))) == [f"service/deregister/{AGENT.id}"]
    assert paths(old, agent(AGENT)) == []
    assert not handover_plan.is_awaited(AGENT, old)


def test_way_back_waits_for_nomad_but_copies_maintenance() -> None:
    old = agent(TASK, nomad_check(TASK))
    assert (paths(old, back=True), handover_plan.is_awaited(TASK, old)) == ([], True)
    old = agent(TASK, nomad_check(TASK), Check(f"_service_maintenance:{TASK.id}", service_id=TASK.id))
    maintenance = f"service/maintenance/{TASK.id}?enable=true&reason="
    assert paths(old, back=True) == ["service/register", maintenance]
    assert paths(old, agent(TASK), back=True) == [maintenance]


def test_no_step_leaves_a_copied_check_that_nomad_would_not_replace() -> None:
    rng = random.Random(1)

    def some_registrations() -> Registrations:
        items: list[Service | Check] = []
        for service in rng.sample([TASK, AGENT], rng.randrange(3)):
            items.append(rng.choice([service, replace(service, meta={COPY_META_KEY: "copy"})]))
            check = nomad_check(service, rng.choice(["passing", "critical"]))
            items += rng.sample([check, Check(f"other-{service.id}", service_id=service.id)], rng.randrange(3))
        return agent(*items)

    copied = 0
    for _ in range(500):
        old, new = some_registrations(), some_registrations()
        for step in steps(old, new, 60, back=rng.random() < 0.5):
            body = step.body or {}
            id = body.get("ServiceID") or body.get("ID")
            if "_nomad-check-" in str(body):
                copied += 1
                assert id == TASK.id
                assert COPY_META_KEY in (body.get("Meta") or new.services[id].meta)
    assert copied


@pytest.mark.parametrize("change", [{"port": 81}, {"tags": ("v2",)}, {"tags": None}, {"weights": Weights(5, 1)}])
def test_other_names_or_shares_are_not_equivalent(change: dict[str, Any]) -> None:
    service = Service("a", "web", port=80, tags=("v1", "b"))
    assert handover_plan.is_equivalent(service, replace(service, tags=("B", "v1"), weights=Weights()))
    assert not handover_plan.is_equivalent(service, replace(service, **change))
