"""Say where a new weight does not have the effect that its number suggests."""

from collections.abc import Sequence

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.selection import Selection
from discovery.cli.common import decoding, output
from discovery.client import http
from discovery.client.service_names import Service


def report(client: http.Client, instances: Sequence[InstanceView], weight: int) -> None:
    """Print on stderr which calls still ignore the weight of these instances. Call this after all have it."""
    if weight:
        output.hint(
            "SRV records, the Python client and Envoy follow weights, and addresses do with "
            "`discovery service set SERVICE --use-weight`; other clients skip only a weight of 0"
        )
        return
    for instance in instances:
        if _gets_traffic(client, instance):
            name = output.instance_name(instance)
            reason = "no instance of its priority with a higher weight can take its place"
            output.warn(output.row([f"{name} still gets traffic, because {reason}; to stop that, drain it"]))


def _gets_traffic(client: http.Client, instance: InstanceView) -> bool:
    """Return whether the server picks an instance for a caller on its host, from which it is never too far."""
    path = Service(instance.namespace, instance.service).path("selection")
    position = {"host": instance.host or "", "locality": instance.locality or ""}
    body = decoding.read_optional(client, path, Selection, id=instance.id, limit=1, consistency="strong", **position)
    if body is None or body.site:
        return False
    return any(outcome.rule is None for outcome in body.outcomes or ())
