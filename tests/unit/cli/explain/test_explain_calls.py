"""``discovery explain`` for calls in the mesh."""

import pytest

from discovery.api.schema.responses.resolve import Resolved, ResolvedRecord
from discovery.api.schema.responses.services import PortView
from discovery.cli.explain import target
from discovery.cli.explain.diagnosis import diagnose
from discovery.cli.explain.facts import Facts, Gap
from discovery.cli.services import explain_text
from harness.api import cluster_views, service_views

API = "api.default.svc.cluster.local"
WEB = "default/web"
NXDOMAIN = Resolved("NXDOMAIN", [], stale=False)


def instance(id, *ports, **fields):
    named = tuple(PortView(name, 80, "tcp") for name in ports)
    return service_views.instance(id, service="api", ports=named, **fields)


MESHED = instance("a", "mesh-http", "envoy-metrics")


def facts_of(members=(MESHED,), allow_from=(WEB,), name="api", **fields):
    parsed = target.parse(name, namespace="default", zone="cluster.local", namespaces=[], consul_zone="consul")
    service = service_views.service("api", instances=len(members), ready=len(members), allow_from=tuple(allow_from))
    responses = {"A": Resolved("NOERROR", [ResolvedRecord(API, "A", 5, "10.0.0.1")], stale=False)}
    fields = {"service": service, "instances": list(members), "responses": responses} | fields
    return Facts(parsed, "cluster.local", **fields)


def findings(explanation):
    return [f"{finding.severity} {finding.code}" for finding in explanation.findings]


@pytest.mark.parametrize(
    ("fields", "may_call", "expected"),
    [
        ({}, True, []),
        ({"allow_from": ["default/*"]}, True, []),
        ({"allow_from": ["shop/web", "default/db", "shop/*"]}, False, ["error not_allowed"]),
        ({"allow_from": []}, False, ["error no_callers"]),
        ({"members": [instance("a", "http")]}, False, ["error no_mesh_port"]),
        ({"members": [], "responses": {"A": NXDOMAIN}}, False, ["error no_service"]),
        ({"members": [instance("a@east", "mesh-http", namespace="default@east")]}, False, ["error no_mesh_port"]),
        (
            {"members": [instance("a", "mesh-http", status="draining")]},
            False,
            ["error mesh_not_ready", "warning draining"],
        ),
        ({"members": [MESHED, instance("b", "http")]}, True, ["warning no_sidecar"]),
        ({"members": [instance("a", "mesh-http", "http")]}, True, ["warning plain_port"]),
        ({"members": [instance("a", "mesh-http", None)]}, True, ["warning plain_port"]),
        ({"name": "_mesh-grpc._tcp.api"}, False, ["error no_mesh_port"]),
        ({"name": "v2._tag.api"}, False, ["error no_mesh_port"]),
        ({"name": "default@east/api"}, False, ["error mesh_site"]),
        ({"identity_refusal": "no CA key"}, False, ["error no_identity"]),
        ({"cluster": cluster_views.cluster(leader="n1", level=14)}, True, ["warning too_old"]),
        ({"cluster": cluster_views.cluster(leader=None, level=0)}, True, ["warning stale"]),
        (
            {"cluster": cluster_views.cluster(leader=None, level=0), "allow_from": []},
            False,
            ["error no_callers", "warning stale"],
        ),
        ({"members": [instance("a", "http")], "instances_complete": False}, None, ["warning no_mesh_port"]),
        ({"service": None, "members": [], "gaps": [Gap("the service", 403, "")]}, None, ["warning permission"]),
        ({"service": None, "members": [], "service_missing": True, "responses": {}}, False, ["error no_service"]),
        ({"service": None, "members": [], "name": "example.com"}, False, ["error no_service", "note outside"]),
    ],
)
def test_call_is_judged(fields, may_call, expected):
    explanation = diagnose(facts_of(caller=WEB, **fields))
    assert (explanation.mesh.may_call, findings(explanation)) == (may_call, expected)
    start = {True: f"{WEB} may call default/api", False: f"{WEB} cannot call", None: "Cannot tell whether"}[may_call]
    assert explanation.verdict.startswith(start)


@pytest.mark.parametrize("allow_from", [[], ["shop/web"]])
def test_denial_is_not_claimed_for_a_sidecar_without_a_leader(allow_from):
    verdict = diagnose(facts_of(caller=WEB, allow_from=allow_from)).verdict
    assert "refuse every caller" not in verdict
    assert "no contact with a leader keeps the callers that it last knew" in verdict


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        ({"allow_from": []}, ["warning no_callers"]),
        ({"members": [instance("a", "http")]}, ["warning no_mesh_port"]),
        ({"members": [instance("a", "http")], "allow_from": []}, []),
    ],
)
def test_name_of_a_mesh_service_resolves(fields, expected):
    explanation = diagnose(facts_of(**fields))
    assert (explanation.verdict, findings(explanation)) == (f"{API} resolves to 10.0.0.1.", expected)


def test_output_lists_the_callers_only_for_a_mesh_service():
    assert "allow_from: default/web, ops/*" in explain_text.render(diagnose(facts_of(allow_from=[WEB, "ops/*"])))
    assert diagnose(facts_of([instance("a", "http")], [])).mesh is None


def test_remedy_keeps_the_other_callers():
    (finding,) = diagnose(facts_of(allow_from=["ops/*"], caller=WEB)).findings
    assert finding.remedy == "Run: discovery service set default/api --allow-from 'ops/*,default/web'"
    explanation = diagnose(facts_of(allow_from=[f"ops/service-{number}" for number in range(200)], caller=WEB))
    assert "discovery service show default/api" in explanation.findings[0].remedy
    assert "…" not in explain_text.render(explanation)
    assert "ops/service-199" in explain_text.render(explanation)


def test_caller_that_does_not_exist_is_a_note():
    absent = {"default/wbe": ["default/web"], "pos/*": []}
    first, second = diagnose(facts_of(allow_from=absent, absent_callers=absent)).findings
    assert (first.severity, first.code, second.code) == ("note", "unknown_caller", "unknown_caller")
    assert "Did you mean default/web?" in first.remedy
    assert "namespace pos" in second.message


def test_plain_name_of_a_mesh_port_points_to_the_sidecar():
    (finding,) = diagnose(facts_of(name="_http._tcp.api", responses={"SRV": NXDOMAIN})).findings
    assert "registered as mesh-http" in finding.message
    assert "--upstream default/api:http=" in finding.remedy
