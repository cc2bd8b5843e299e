"""Consul's operator tools: Raft, autopilot, metrics, reload, leave and force-leave. Refuse the rest."""

import contextlib
import math
import time
from collections.abc import Mapping
from typing import Any, Final

from aiohttp import web
from prometheus_client.parser import text_string_to_metric_families

from discovery.api.consul_wire.request import ConsulRequest, Handler
from discovery.api.handlers.operator import METRICS_TYPE
from discovery.api.http import read_budget
from discovery.base.errors import NotFound
from discovery.base.reserved_keys.catalog_names import node_id
from discovery.cluster.catalog import agent_membership
from discovery.cluster.catalog.fields import reject
from discovery.cluster.raft.protocol.types import MemberStatus, RaftStatus
from discovery.integrations.consul.api.status import VERSION

LAST_CONTACT_MS_MAX: Final = 2_000
TRAILING_ENTRIES_MAX: Final = 250
_NEVER: Final = "0001-01-01T00:00:00Z"  # Go's zero time
_UNSUPPORTED: Final = 501


async def _status(request: ConsulRequest) -> RaftStatus:
    """Return the cluster status. As in Consul, this needs a leader unless the request has ``?stale``."""
    if not request.flag("stale"):
        await request.call.registry.barrier()
    return request.call.registry.status()


def _is_voter(member: MemberStatus) -> bool:
    return member.role != "learner"


async def raft_configuration(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/operator/raft/configuration``."""
    status = await _status(request)
    servers = [
        {
            "ID": node_id(member.id),
            "Node": member.id,
            "Address": member.raft,
            "Leader": member.id == status.leader,
            "ProtocolVersion": "3",
            "Voter": _is_voter(member),
            "LastIndex": member.applied or 0,
        }
        for member in status.members
    ]
    return request.respond_json({"Servers": servers, "Index": status.commit})


# Autopilot


def _is_healthy(member: MemberStatus, status: RaftStatus) -> bool:
    """Return whether a member is reachable, has a working disk and, as far as this node knows, has caught up."""
    if status.leader is None or not member.alive or member.problem:
        return False
    trailing = 0 if member.applied is None else status.commit - member.applied
    return trailing <= TRAILING_ENTRIES_MAX


def _server_health(member: MemberStatus, status: RaftStatus) -> dict[str, Any]:
    return {
        "ID": node_id(member.id),
        "Name": member.id,
        "Address": member.raft,
        "Version": VERSION,
        "LastContact": f"{member.last_contact_ms or 0}ms",
        "LastTerm": status.term,
        "LastIndex": member.applied or 0,
        "Healthy": _is_healthy(member, status),
        "StableSince": _NEVER,
    }


def _summary(status: RaftStatus) -> dict[str, Any]:
    voters = [member for member in status.members if _is_voter(member)]
    healthy_voters = sum(_is_healthy(member, status) for member in voters)
    return {
        "Healthy": all(_is_healthy(member, status) for member in status.members),
        "FailureTolerance": max(0, healthy_voters - (len(voters) // 2 + 1)),
    }


async def autopilot_health(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/operator/autopilot/health``. As in Consul, the status is 429 if a member is unhealthy."""
    status = await _status(request)
    servers = [
        _server_health(member, status)
        | {
            "SerfStatus": "alive" if member.alive else "failed",
            "Leader": member.id == status.leader,
            "Voter": _is_voter(member),
        }
        for member in status.members
    ]
    summary = _summary(status)
    return request.respond_json({**summary, "Servers": servers}, 200 if summary["Healthy"] else 429)


async def autopilot_state(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/operator/autopilot/state``."""
    status = await _status(request)
    servers = {
        node_id(member.id): _server_health(member, status)
        | {
            "NodeStatus": "alive" if member.alive else "failed",
            "Status": "leader" if member.id == status.leader else "voter" if _is_voter(member) else "non-voter",
            "NodeType": "voter",
            "Meta": agent.meta if (agent := agent_membership.find(request.call.store, member.id)) else {},
        }
        for member in status.members
    }
    leader = node_id(status.leader) if status.leader else ""
    voters = [node_id(member.id) for member in status.members if _is_voter(member)]
    return request.respond_json({**_summary(status), "Servers": servers, "Leader": leader, "Voters": voters})


async def autopilot_configuration(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/operator/autopilot/configuration``: the fixed behavior. Dead members are never removed."""
    return request.respond_json(
        {
            "CleanupDeadServers": False,
            "LastContactThreshold": f"{LAST_CONTACT_MS_MAX}ms",
            "MaxTrailingLogs": TRAILING_ENTRIES_MAX,
            "MinQuorum": 0,
            "ServerStabilizationTime": "0s",
            "RedundancyZoneTag": "",
            "DisableUpgradeMigration": False,
            "UpgradeVersionTag": "",
            "CreateIndex": 1,
            "ModifyIndex": 1,
        }
    )


# Agent


async def metrics(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/metrics``: the metrics of ``/metrics``, as Consul's JSON or in the Prometheus format."""
    await read_budget.wait_in_lane("metrics")
    text = request.call.app.metrics()
    accept = request.call.request.headers.get("Accept", "")
    if request.param("format") == "prometheus" or "application/openmetrics-text" in accept:
        return request.call.responses.build(200, text, METRICS_TYPE)
    gauges, counters = [], []
    for family in text_string_to_metric_families(text.decode()):
        for sample in (sample for sample in family.samples if math.isfinite(sample.value)):
            if family.type == "gauge":
                gauges.append({"Name": sample.name, "Value": sample.value, "Labels": sample.labels})
            elif family.type == "counter":
                counters.append(_counter_json(sample.name, sample.value, sample.labels))
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC", time.gmtime())
    return request.respond_json(
        {"Timestamp": timestamp, "Gauges": gauges, "Points": [], "Counters": counters, "Samples": []}
    )


def _counter_json(name: str, total: float, labels: Mapping[str, str]) -> dict[str, Any]:
    """Format a counter as one sample: its total since the process started."""
    statistics = dict.fromkeys(("Sum", "Min", "Max", "Mean"), total)
    return {"Name": name, "Count": 1, **statistics, "Rate": 0, "Stddev": 0, "Labels": labels}


async def force_leave(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/force-leave/{name}``: remove a failed agent. As in Consul 1.7, any name is accepted."""
    with contextlib.suppress(NotFound):
        await agent_membership.remove(request.call.registry, request.call.parameters["name"], request.call.actor)
    return request.respond_empty()


async def leave(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/leave``: take this host out of the cluster, and stop its daemon."""
    if request.call.app.leave is None:
        reject("This process has no supervisor that could stop it", _UNSUPPORTED)
    await request.call.app.leave(request.call.actor)
    return request.respond_empty()


async def reload(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/reload``: reload the configuration and the certificates, as SIGHUP does."""
    if request.call.app.reload is None:
        reject("This process has no supervisor that could reload its configuration", _UNSUPPORTED)
    await request.call.app.reload()
    return request.respond_empty()


# Refusals


def _refusal(text: str) -> Handler:
    async def refuse(_: ConsulRequest) -> web.Response:
        reject(text, _UNSUPPORTED)

    return refuse


join: Final = _refusal(
    "Joining is not supported, because there is no gossip pool: start a client host with `discovery edge "
    "--follow URL`, or add a server with `discovery members add`"
)
remove_peer: Final = _refusal("Removing a peer through this API is not supported: use `discovery members remove`")
configure_autopilot: Final = _refusal("Autopilot has no settings here: change the servers with `discovery members`")
