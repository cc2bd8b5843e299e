"""The stored text that says who submitted a command."""

import pytest

from discovery.base.access import actors
from discovery.base.access.actors import Origin


@pytest.mark.parametrize(
    ("actor", "origin", "client"),
    [
        ("10.0.0.1", Origin("", "10.0.0.1", ""), "10.0.0.1"),
        ("fd00::1", Origin("", "fd00::1", ""), "fd00::1"),
        ("host web", Origin("web", "host", ""), "web"),
        ("10.0.0.1 web via e1", Origin("web", "10.0.0.1", "e1"), "web"),
        ("10.0.0.1 via via e1", Origin("via", "10.0.0.1", "e1"), "via"),
        ("? via e1", Origin("", "?", "e1"), "?"),
    ],
)
def test_request_actor_keeps_its_parts(actor, origin, client):
    assert actors.request_actor(origin.address, origin.name, origin.edge) == actor
    assert actors.parse(actor) == origin
    assert actors.client_of(actor) == client


@pytest.mark.parametrize("actor", ["n1", "dns:key.example"])
def test_nodes_and_tsig_keys_have_no_address(actor):
    assert actors.parse(actor) == Origin(actor, "", "")


def test_anonymous_host_is_not_taken_for_a_node():
    assert actors.parse(actors.request_actor("n1", "")) == Origin("", "n1.", "")
