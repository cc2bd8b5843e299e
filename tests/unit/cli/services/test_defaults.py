"""The address of an instance that is registered without ``--address``."""

from discovery.api.schema.responses.instances import InstanceView
from discovery.cli.services import defaults
from harness.api.filled import filled


def test_address_of_a_queued_registration_comes_from_the_agent(server) -> None:
    server.respond_with((504, {}), (200, filled(InstanceView, {"addresses": ["127.0.0.1"]})))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
        assert client.find_address("/instance") == "127.0.0.1"


def test_address_of_another_host_with_the_same_id_is_not_used(server) -> None:
    server.respond_with((504, {}), (200, {"addresses": ["192.0.2.77"]}))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
        assert client.find_address("/instance") == ""
