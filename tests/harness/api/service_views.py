"""Complete responses about services and their instances, for fake servers and for the commands' pure functions."""

from typing import Any

from msgspec.structs import replace

from discovery.api.schema.responses.check_results import CheckResult, InstanceResults
from discovery.api.schema.responses.events import EventView
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.services import ServiceView


def instance(id: str = "a", *, namespace: str = "default", service: str = "web", **fields: Any) -> InstanceView:
    """Return a ready instance without ports or a lease."""
    name = f"{service}.{namespace}.svc.cluster.local"
    view = InstanceView(
        namespace=namespace,
        service=service,
        id=id,
        addresses=("10.0.0.1",),
        ports=(),
        hostname=None,
        weight=1,
        priority=0,
        dns_ttl=None,
        tags=(),
        meta={},
        status="ready",
        lease=None,
        created_revision=1,
        revision=1,
        dns=(name, f"{id}.{name}"),
    )
    return replace(view, **fields)


def instances(*members: InstanceView, **fields: Any) -> Instances:
    """Return a page of instances."""
    return replace(Instances(instances=list(members), revision=1), **fields)


def service(name: str = "web", *, namespace: str = "default", **fields: Any) -> ServiceView:
    """Return a service with the default settings, and without instances."""
    view = ServiceView(
        namespace,
        name,
        type="headless",
        virtual_ips=(),
        ports=(),
        external_name=None,
        dns_ttl=None,
        default_ttl=None,
        publish_not_ready=False,
        min_healthy=None,
        brake_timeout=None,
        prefer=(),
        prefer_min=1,
        use_priority=False,
        use_weight=False,
        max_addresses=0,
        split={},
        failover=(),
        aliases=(),
        allow_from=(),
        service_address=None,
        active_host=None,
        address=None,
        address_obstacle=None,
        instances=0,
        ready=0,
        braked=0,
        created_revision=1,
        revision=1,
        dns=(f"{name}.{namespace}.svc.cluster.local",),
    )
    return replace(view, **fields)


def check_result(**fields: Any) -> CheckResult:
    """Return the result of an HTTP check that passes."""
    view = CheckResult("c", "c", "http", "instance", "passing", output="", notes="", agent=None, since=None)
    return replace(view, **fields)


def instance_results(*checks: CheckResult, **fields: Any) -> InstanceResults:
    """Return the check results of the instance ``a``."""
    return replace(InstanceResults("a", "ready", consul=None, braked=False, checks=list(checks)), **fields)


def event(kind: Any, id: str = "a", **fields: Any) -> EventView:
    """Return an event of an instance of ``default/web``."""
    view = EventView(kind, "default", "web", id, 1, time=None, actor="", last_heartbeat=None, detail="", planned=None)
    return replace(view, **fields)
