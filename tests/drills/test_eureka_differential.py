"""A real Eureka server and a secured cluster get the same requests, and differ only as the reference says."""

import base64
import contextlib
import http.client
import re
import ssl
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from harness.cluster.mesh import inside
from harness.eureka.differential import REQUESTS, facts
from harness.eureka.programs import SERVER_PORT, eureka_server, name_hosts
from harness.guides import Page

pytestmark = [pytest.mark.long, pytest.mark.system]


class Difference(NamedTuple):
    """A known difference: words of the reference, and a pattern for ``REQUEST: PATH: EUREKA'S VALUE -> OURS``."""

    statement: str
    pattern: str


DIFFERENCES = (
    Difference("Every override but `UP` is a drain", r"instance overridden with DOWN: .*: 'DOWN' -> 'OUT_OF_SERVICE'"),
    Difference("leaves `overriddenStatus` at `UNKNOWN`", r".* with UP: /instance/overriddenStatus: 'UP' -> 'UNKNOWN'"),
    Difference("own status applies at once", r"instance without an override: /instance/status: 'UNKNOWN' -> 'UP'"),
    Difference("own status applies at once", r"heartbeat after the override: status: 404 -> 200"),
    Difference("gets 404 only if its `status` differs too", r"heartbeat of a changed client: status: 404 -> 200"),
    Difference("It is `MODIFIED` after any change", r".*/actionType: 'ADDED' -> 'MODIFIED'"),
    Difference("with its host name as the ID", r".*: /instance/instanceId: None -> 'host-3.example.com'"),
    Difference("is shown as the default instead of 0", r"(word as port|country code).*: '?0'? -> '?(80|1)'?"),
    Difference("such a port as disabled", r"word as port.*/@enabled: 'true' -> 'false'"),
    Difference("A status may be in lower case", r"lower-case status.*/status: '(UNKNOWN|DOWN)' -> 'UP'"),
    Difference("Eureka's XML can show `DOWN`", r"unknown status in XML.*/status: 'DOWN' -> 'UNKNOWN'"),
    Difference("is shown as its JSON text", r".*list as value.*: status: 40[04] -> 20[04]"),
    Difference("is shown as its JSON text", r"object as value.*/metadata/(git|branch): .*"),
    Difference("An invalid override gets 400", r"override with an invalid status: status: 500 -> 400"),
)


def responses(connection: http.client.HTTPConnection, headers: dict[str, str]) -> Iterator[dict[str, Any]]:
    with contextlib.closing(connection):
        for request in REQUESTS:
            connection.request(request.method, f"/eureka/{request.path}", request.data(), request.headers() | headers)
            response = connection.getresponse()
            received = {name.lower(): value for name, value in response.getheaders()}
            yield facts(response.status, received, response.read())


def differences(theirs: list[dict[str, Any]], ours: list[dict[str, Any]]) -> Iterator[str]:
    for request, their, our in zip(REQUESTS, theirs, ours, strict=True):
        paths = sorted(their | our) if their["status"] == our["status"] else ["status"]
        for path in paths:
            if their.get(path) != our.get(path):
                yield f"{request.name}: {path}: {their.get(path)!r} -> {our.get(path)!r}"


def test_responses_agree_except_for_the_listed_differences(operator):
    name_hosts(list(operator.machines.values()))
    eureka_server(operator.host, "--eureka.server.use-read-only-response-cache=false").wait_ready()
    token = operator.run("discovery tokens create app --allow register:default")
    credentials = {"Authorization": f"Basic {base64.b64encode(f'eureka:{token}'.encode()).decode()}"}
    if operator.is_edge:
        connection = http.client.HTTPConnection("127.0.0.1", 8500)
    else:
        trust = ssl.create_default_context(cafile=operator.path("/etc/discovery/ca.pem"))
        connection = http.client.HTTPSConnection("127.0.0.1", 8500, context=trust)

    with inside(operator.host):
        theirs = list(responses(http.client.HTTPConnection("127.0.0.1", SERVER_PORT), {}))
        ours = list(responses(connection, credentials))

    found = list(differences(theirs, ours))
    unlisted = [line for line in found if not any(re.fullmatch(known.pattern, line) for known in DIFFERENCES)]
    assert not unlisted, "\n".join(unlisted)
    assert [known for known in DIFFERENCES if not any(re.fullmatch(known.pattern, line) for line in found)] == []


def test_reference_states_each_difference():
    text = " ".join(Page("integrations/eureka/reference.md").text.split())

    assert [known.statement for known in DIFFERENCES if known.statement not in text] == []
