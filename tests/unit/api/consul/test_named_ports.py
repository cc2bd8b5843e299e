"""The entries of a registration's ``Ports`` become the named ports of its instance."""

from discovery.model import Port


async def test_default_port_comes_first_and_unusable_names_are_left_out(client, registry):
    ports = [{"Name": "Admin", "Port": 81}, {"Name": "http", "Port": 80, "Default": True}, {"Name": "a b", "Port": 82}]
    body = {"Name": "web", "Address": "10.0.0.7", "Ports": ports}
    assert (await client.request("PUT", "/v1/agent/service/register", body)).status == 200
    assert registry.store.instance("default", "web", "web").spec.ports == (Port("http", 80), Port("admin", 81))
    assert (await client.request("GET", "/v1/agent/service/web")).json["Port"] == 80
