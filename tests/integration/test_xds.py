"""The xDS codec compared with the protobuf library."""

from __future__ import annotations

import base64
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.xds import messages
from discovery.api.xds.messages import ENDPOINTS
from discovery.api.xds.resource_cache import cluster
from harness.cluster.requirements import require_client

Reference = Callable[..., Any]
strings = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
sockets = st.fixed_dictionaries(
    {"address": strings, "port_value": st.integers(1, 65_535), "protocol": st.sampled_from(["TCP", "UDP"])}
)
addresses = st.fixed_dictionaries({"socket_address": sockets})
endpoints = st.fixed_dictionaries(
    {
        "endpoint": st.fixed_dictionaries(
            {"address": addresses, "hostname": strings},
            optional={"additional_addresses": st.lists(st.fixed_dictionaries({"address": addresses}), max_size=2)},
        ),
        "health_status": st.sampled_from(["HEALTHY", "UNHEALTHY", "DRAINING"]),
        "load_balancing_weight": st.integers(1, 65_535),
    }
)
groups = st.fixed_dictionaries(
    {"priority": st.integers(0, 128), "lb_endpoints": st.lists(endpoints, max_size=3)},
    optional={"locality": st.fixed_dictionaries({"sub_zone": strings})},
)


@pytest.fixture(scope="module")
def reference() -> Iterator[Reference]:
    """Return a function that calls the protobuf library, in the client environment where it is installed."""
    command = [require_client(), str(Path(__file__).parent / "probes" / "protobuf_reference.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin
        assert process.stdout
        stdin, stdout = process.stdin, process.stdout

        def call(*arguments: Any) -> Any:
            stdin.write(json.dumps(arguments) + "\n")
            stdin.flush()
            return json.loads(stdout.readline())

        yield call
        stdin.close()


def as_sent(reference: Reference, resource: dict[str, Any], encoded: bytes) -> str:
    """Encode a response with one resource, decode it with the library, and return the resource's body."""
    data = messages.envelope(resource["@type"], "v", "7", "n1") + encoded
    response = reference("read", base64.b64encode(data).decode())
    [[type_url, body]] = response.pop("resources")
    assert type_url == resource["@type"]
    assert response == {"version_info": "v", "type_url": type_url, "nonce": "7", "node": "n1"}
    return str(body)


@pytest.mark.system
@given(strings, st.lists(groups, max_size=3))
def test_encoded_endpoints_match_their_json_form(reference: Reference, name: str, groups: list[dict[str, Any]]) -> None:
    resource = {"@type": ENDPOINTS, "cluster_name": name, "endpoints": groups}
    encoding, chunks = messages.ENCODING, []
    for group in groups:
        fields = {field: value for field, value in group.items() if field != "lb_endpoints"}
        chunks += encoding.group(fields, list(map(encoding.endpoint, group["lb_endpoints"])))
    encoded = b"".join(encoding.assignment(name, chunks))
    assert reference("same", resource, as_sent(reference, resource, encoded)) is True


@pytest.mark.system
@pytest.mark.parametrize("source", ["", "discovery"])
def test_encoded_cluster_matches_its_json_form(reference: Reference, source: str) -> None:
    resource = cluster("web.default", source)
    assert reference("same", resource, as_sent(reference, resource, messages.encode_cluster(resource).data)) is True


@pytest.mark.system
@given(strings, st.lists(strings, max_size=5), strings, strings)
def test_request_encoded_by_library_is_decoded(
    reference: Reference, version: str, names: list[str], nonce: str, error: str
) -> None:
    node = {"id": "edge-7", "cluster": "edge", "extensions": [{"name": "x", "type_urls": ["a", "b"]}] * 20}
    fields = {"version_info": version, "resource_names": names, "response_nonce": nonce, "type_url": ENDPOINTS}
    data = base64.b64decode(
        reference("request", fields | {"node": node, "error_detail": {"code": 13, "message": error}})
    )
    assert messages.decode_request(data) == messages.Request(version, "edge-7", tuple(names), ENDPOINTS, nonce, error)
