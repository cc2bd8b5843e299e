"""The services that are down, degraded or drained."""

from typing import Annotated

import msgspec

from discovery.api.schema.responses.enums import known
from discovery.api.schema.responses.rivals import RivalView


class Outage(msgspec.Struct):
    """A service that is down, degraded or drained, with its instances by status.

    Args:
        lost: the instances that expired or crashed, and have not been replaced.
        lost_until: when they stop counting; null if there are none.
        crashes: the crashes in a row if the service is in a crash loop, otherwise 0.
        suspect: the ready instances that have been suspect for 10 s. They count as failed, and are not in ``ready``.
        maintenance_hosts: the hosts in maintenance on which it has instances, or had some during that maintenance.
    """

    namespace: str
    service: str
    state: Annotated[str, known("down", "degraded", "drained")]
    ready: int
    not_ready: int
    draining: int
    maintenance: int
    lost: int
    lost_until: str | None
    crashes: int
    suspect: int
    maintenance_hosts: list[str]


class Outages(msgspec.Struct):
    """The worst services, those that are down first. The totals also count those beyond the limit.

    ``is_partial`` means that the client may not read all services, so others may be down too.
    ``rivals`` are the processes that have competed for an instance ID for longer than a restart takes.
    """

    services: list[Outage]
    down: int
    degraded: int
    drained: int
    is_partial: bool
    rivals: list[RivalView] = []
