"""Expose the protobuf library to the xDS tests: each input line is a JSON call, and each output line its result."""

import base64
import json
import sys

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from google.protobuf.json_format import MessageToDict, ParseDict

TYPES = {kind.DESCRIPTOR.full_name: kind for kind in (Cluster, ClusterLoadAssignment)}


def read(data: str) -> object:
    """Decode a DiscoveryResponse, leaving its resources encoded."""
    response = DiscoveryResponse.FromString(base64.b64decode(data))
    return {
        "version_info": response.version_info,
        "type_url": response.type_url,
        "nonce": response.nonce,
        "node": response.control_plane.identifier,
        "resources": [
            [resource.type_url, base64.b64encode(resource.value).decode()] for resource in response.resources
        ],
    }


def same(expected: dict, data: str) -> object:
    """Return true if ``data`` encodes the JSON form ``expected``, or else the decoded message."""
    kind = TYPES[expected.pop("@type").partition("/")[2]]
    actual = kind.FromString(base64.b64decode(data))
    return actual == ParseDict(expected, kind()) or MessageToDict(actual, preserving_proto_field_name=True)


def request(fields: dict) -> str:
    """Encode a DiscoveryRequest."""
    return base64.b64encode(ParseDict(fields, DiscoveryRequest()).SerializeToString()).decode()


for line in sys.stdin:
    name, *arguments = json.loads(line)
    print(json.dumps({"read": read, "same": same, "request": request}[name](*arguments)), flush=True)
