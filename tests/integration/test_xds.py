"""xDS judged by others: protobuf's library on the codec, and Envoy when the node that it follows ends."""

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

Judge = Callable[..., Any]
words = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
endpoints = st.fixed_dictionaries(
    {
        "endpoint": st.fixed_dictionaries(
            {
                "address": st.fixed_dictionaries(
                    {
                        "socket_address": st.fixed_dictionaries(
                            {
                                "address": words,
                                "port_value": st.integers(1, 65_535),
                                "protocol": st.sampled_from(["TCP", "UDP"]),
                            }
                        )
                    }
                ),
                "hostname": words,
            }
        ),
        "health_status": st.sampled_from(["HEALTHY", "UNHEALTHY", "DRAINING"]),
        "load_balancing_weight": st.integers(1, 65_535),
    }
)
groups = st.fixed_dictionaries({"priority": st.integers(0, 128), "lb_endpoints": st.lists(endpoints, max_size=3)})


@pytest.fixture(scope="module")
def judge() -> Iterator[Judge]:
    """Protobuf's library, in the Python that has it."""
    line = [require_client(), str(Path(__file__).parent / "probes" / "protobuf_judge.py")]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin
        assert process.stdout
        given, said = process.stdin, process.stdout

        def ask(*what: Any) -> Any:
            given.write(json.dumps(what) + "\n")
            given.flush()
            return json.loads(said.readline())

        yield ask
        given.close()


def as_sent(judge: Judge, resource: dict[str, Any]) -> str:
    """The body of a resource, out of a whole response that the library reads."""
    data = messages.envelope(resource["@type"], "v", "7", "n1") + messages.encode_resource(resource).data
    found = judge("read", base64.b64encode(data).decode())
    [[type_url, body]] = found.pop("resources")
    assert type_url == resource["@type"]
    assert found == {"version_info": "v", "type_url": type_url, "nonce": "7", "node": "n1"}
    return str(body)


@given(words, st.lists(groups, max_size=3))
def test_endpoints_are_the_message_that_rest_tells_as_json(
    judge: Judge, name: str, groups: list[dict[str, Any]]
) -> None:
    shown = {"@type": ENDPOINTS, "cluster_name": name, "endpoints": groups}
    made = [group | {"lb_endpoints": list(map(messages.endpoint, group["lb_endpoints"]))} for group in groups]
    assert judge("same", shown, as_sent(judge, shown | {"endpoints": made})) is True


@pytest.mark.parametrize("source", ["", "discovery"])
def test_clusters_are_the_message_that_is_meant(judge: Judge, source: str) -> None:
    shown = cluster("web.default", source)
    assert judge("same", shown, as_sent(judge, shown)) is True


@given(words, st.lists(words, max_size=5), words, words)
def test_requests_are_read_as_they_were_made(
    judge: Judge, version: str, names: list[str], nonce: str, why: str
) -> None:
    node = {"id": "edge-7", "cluster": "edge", "extensions": [{"name": "x", "type_urls": ["a", "b"]}] * 20}
    fields = {"version_info": version, "resource_names": names, "response_nonce": nonce, "type_url": ENDPOINTS}
    data = base64.b64decode(judge("request", fields | {"node": node, "error_detail": {"code": 13, "message": why}}))
    assert messages.decode_request(data) == messages.Request(version, "edge-7", tuple(names), ENDPOINTS, nonce, why)
