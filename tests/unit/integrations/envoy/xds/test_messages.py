"""The xDS codec: messages that are assembled from parts, gRPC framing, and rejection of malformed input."""

from typing import Any

import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from google.protobuf.json_format import ParseDict
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.integrations.envoy.xds import grpc, messages
from discovery.integrations.envoy.xds.grpc import GrpcError
from discovery.integrations.envoy.xds.messages import ENDPOINTS

strings = st.text(st.characters(exclude_categories=["Cs"]), max_size=100)
sockets = st.fixed_dictionaries(
    {"address": strings, "port_value": st.integers(1, 65_535), "protocol": st.sampled_from(["TCP", "UDP"])}
)
addresses = st.fixed_dictionaries({"socket_address": sockets})
weights = st.integers(1, 2**32 - 1)
endpoints = st.fixed_dictionaries(
    {
        "endpoint": st.fixed_dictionaries(
            {"address": addresses, "hostname": strings},
            optional={"additional_addresses": st.lists(st.fixed_dictionaries({"address": addresses}), max_size=2)},
        ),
        "health_status": st.sampled_from(["HEALTHY", "UNHEALTHY", "DRAINING"]),
        "load_balancing_weight": weights,
    }
)
groups = st.fixed_dictionaries(
    {"priority": st.integers(0, 128), "lb_endpoints": st.lists(endpoints, max_size=3)},
    optional={"locality": st.fixed_dictionaries({"sub_zone": strings}), "load_balancing_weight": weights},
)


def encode_endpoint(endpoint: dict[str, Any]) -> bytes:
    rest = {field: value for field, value in endpoint.items() if field != "endpoint"}
    return messages.join([messages.fragment({"endpoint": endpoint["endpoint"]})], rest)


@settings(max_examples=30)
@given(strings, st.lists(groups, max_size=3))
def test_assembled_endpoints_match_their_json_form(name: str, groups: list[dict[str, Any]]) -> None:
    encoding, chunks = messages.ENCODING, []
    for group in groups:
        fields = {field: value for field, value in group.items() if field != "lb_endpoints"}
        chunks += encoding.group(fields, list(map(encode_endpoint, group["lb_endpoints"])))
    data = messages.envelope(ENDPOINTS, "v", "7", "n1") + b"".join(encoding.assignment(name, chunks))
    response, actual = DiscoveryResponse.FromString(data), ClusterLoadAssignment()
    [resource] = response.resources
    assert resource.Unpack(actual)
    assert actual == ParseDict({"cluster_name": name, "endpoints": groups}, ClusterLoadAssignment())
    assert (response.version_info, response.nonce, response.control_plane.identifier) == ("v", "7", "n1")


@pytest.mark.parametrize(
    ("metadata", "token", "uses_routes"),
    [
        ({}, "", False),
        ({"discovery.token": "secret", "discovery.routes": True}, "secret", True),
        ({"discovery.token": 7, "discovery.routes": False}, "", False),
    ],
)
def test_request_is_decoded(metadata: dict[str, Any], token: str, uses_routes: bool) -> None:
    node = {"id": "edge-7", "metadata": metadata, "extensions": [{"name": "extension"}] * 500}
    request = DiscoveryRequest(
        version_info="v1", node=node, resource_names=["a.b", "c.d"], type_url=ENDPOINTS, response_nonce="7"
    )
    expected = messages.Request("v1", "edge-7", ("a.b", "c.d"), ENDPOINTS, "7", None, token, uses_routes)
    assert messages.decode_request(request.SerializeToString()) == expected


def test_nack_has_error_message() -> None:
    assert messages.decode_request(b"\x32\x0a" + b"\x08\x0d" + b"\x12\x06broken").error == "broken"


def test_resource_names_are_limited() -> None:
    name = DiscoveryRequest(resource_names=["a.b"]).SerializeToString()
    assert len(messages.decode_request(name * messages.NAMES_MAX).names) == messages.NAMES_MAX
    for excess in (1, 1_000):
        with pytest.raises(GrpcError, match="more than"):
            messages.decode_request(name * (messages.NAMES_MAX + excess))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_malformed(data: bytes) -> None:
    try:
        messages.decode_request(data)
    except GrpcError:
        return


@given(st.lists(st.binary(max_size=50), max_size=20), st.integers(1, 30))
def test_chunks_preserve_bytes(parts: list[bytes], size: int) -> None:
    chunks = list(grpc.chunks(parts, size))
    assert b"".join(chunks) == b"".join(parts)
    assert all(len(chunk) == size for chunk in chunks[:-1])


@given(st.lists(st.binary(max_size=50), max_size=10), st.integers(1, 30))
def test_messages_are_reassembled_from_any_chunking(messages: list[bytes], size: int) -> None:
    stream = b"".join(grpc.prefix(len(message)) + message for message in messages)
    buffer, received = grpc.MessageBuffer(), list[bytes]()
    for offset in range(0, len(stream), size):
        buffer.add(stream[offset : offset + size])
        while (message := buffer.next()) is not None:
            received.append(message)
    assert (received, len(buffer)) == (messages, 0)


def test_status_message_is_percent_encoded() -> None:
    trailers = grpc.trailers(GrpcError(grpc.Code.INTERNAL, "50 % of é\nfailed"))
    assert trailers == [("grpc-status", "13"), ("grpc-message", "50 %25 of %C3%A9%0Afailed")]
