"""What the end of a registration means for the mirrored instance that it had replaced."""

import pytest

from discovery.base.traffic.health import WAS_FAILING
from discovery.base.traffic.removals import COMMAND_FAILED
from discovery.integrations.syncs.engine.model import InstanceEvent
from discovery.integrations.syncs.engine.takeover import History, advance

BODY = '{"addresses":["10.0.0.1"]}'


@pytest.mark.parametrize(
    ("detail", "state"), [("", "returned"), (WAS_FAILING, "failed"), (f"{COMMAND_FAILED}: exit status 1", "failed")]
)
def test_deregistration_during_maintenance_is_a_rollback_only_if_the_server_is_healthy(detail: str, state: str) -> None:
    events = [
        InstanceEvent("default", "web", "own", "updated", 2, "status ready -> maintenance"),
        InstanceEvent("default", "web", "own", "deregistered", 3, detail),
    ]
    history = advance(History("serving", "own", 1, BODY), BODY, [], lambda: events)
    assert history == History(state, "own", 1, BODY)
