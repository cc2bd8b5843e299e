"""Commands let the server filter instances, and select the same ones if it cannot."""

import pytest


@pytest.mark.parametrize(
    ("arguments", "query"),
    [
        ("--host h1", "host=h1"),
        ("--namespace shop", "namespace=shop"),
        ("--status critical", "impaired=true"),
        ("--meta a=b", "meta=a%3Db"),
        ("--address 10.0.0.1", "address=10.0.0.1"),
        ("web mine", "id=mine"),
    ],
)
def test_instances_sends_its_filter_in_one_request(server, cli, arguments, query):
    server.respond_with((200, {"instances": [], "revision": 1}))
    assert cli("instances", "--json", *arguments.split()).exit_code == 0
    [request] = server.requests
    assert set(request.path.partition("/instances?")[2].split("&")) == {query, "service_address=true"}
