"""A node starts on data written by an older version (tests/data/before-members), and unsafe downgrades fail."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.feature_levels import LEVEL
from harness.cluster.nodes import Node
from harness.waiting import eventually

FROZEN = Path(__file__).parents[1] / "data" / "before-members"
EXPECTED = json.loads((FROZEN / "expected.json").read_bytes())
TXN = (
    b'{"compare": [{"key": "config/a", "target": "version", "op": "==", "value": 2}], '
    b'"then": [{"put": {"key": "txn", "value_base64": "MQ=="}}], "else": []}'
)


@pytest.fixture
def older(tmp_path: Path) -> Iterator[Node]:
    """Yield a stopped node with a copy of the older version's data directory."""
    shutil.copytree(FROZEN / "node", tmp_path / "n1")
    node = Node("n1", tmp_path)
    try:
        yield node
    finally:
        node.close()


def identity(node: Node) -> Any:
    return json.loads((node.data / "identity.json").read_bytes())


def level(node: Node) -> int:
    value: int = node.request("GET", "cluster").json()["level"]
    return value


def api_state(node: Node) -> dict[str, Any]:
    """Return the node's API responses in the form of ``expected.json``."""
    instances = [instance for instance in get(node, "instances")["instances"] if instance["namespace"] != "system"]
    for instance in instances:
        if instance["lease"]:
            instance["lease"]["remaining"] = None
    lease = get(node, f"leases/{EXPECTED['lease']['id']}")
    del lease["remaining"]
    services = {name: get(node, "namespaces/{}/services/{}".format(*name.split("/"))) for name in EXPECTED["services"]}
    events = [[event["kind"], event["id"], event["revision"]] for event in get(node, "events")["events"]]
    return {
        "instances": instances,
        "services": services,
        "keys": get(node, "kv/?prefix=true")["items"],
        "lease": lease,
        "events": events[: len(EXPECTED["events"])],
        "history": get(node, "cluster")["history"],
    }


def old_fields(actual: Any, expected: Any) -> Any:
    """Return ``actual`` without the fields that the older version did not have."""
    if isinstance(expected, dict):
        return {name: old_fields(actual[name], value) for name, value in expected.items()}
    if isinstance(expected, list) and len(actual) == len(expected):
        return [old_fields(*pair) for pair in zip(actual, expected, strict=True)]
    return actual


def get(node: Node, path: str) -> Any:
    response = node.request("GET", path)
    assert response.status == 200, (path, response.body)
    return response.json()


def test_older_data_directory_loads_completely(older: Node) -> None:
    before = identity(older)
    older.start().wait_ready()
    expected = {name: value for name, value in EXPECTED.items() if name != "revision"}
    assert old_fields(api_state(older), expected) == expected
    assert get(older, "cluster")["revision"] >= EXPECTED["revision"]
    assert sorted(older.query("web.default").addresses) == [f"10.0.0.{number}" for number in range(1, 7)]
    assert older.query("slow.default", "AAAA").addresses == ["fd00::1"]
    retry = older.request("POST", "txn", TXN, headers={"Idempotency-Key": "once"})
    written = next(item["revision"] for item in EXPECTED["keys"] if item["key"] == "txn")
    assert (retry.status, retry.json()["revision"]) == (200, written), (
        "the result stored by the older version must be returned"
    )
    assert older.register("web", "web-9", "10.0.0.9", ttl=None).status == 201
    eventually(lambda: level(older) == LEVEL, 30, "the feature level to rise")
    eventually(lambda: identity(older).get("level") == LEVEL, 30, "the level in the identity")
    after = identity(older)
    assert {name: after[name] for name in ("node", "zone", "incarnation", "cluster")} == {
        name: before[name] for name in ("node", "zone", "incarnation", "cluster")
    }


def test_downgrade_fails_once_the_feature_level_has_risen(older: Node) -> None:
    older.start().wait_ready()
    eventually(lambda: identity(older).get("level") == LEVEL, 30, "the level in the identity")
    older.kill()
    assert identity(older)["format"] == 4, "0.12.0 must reject this format before it looks for its log"

    (older.data / "identity.json").write_text(json.dumps(identity(older) | {"level": LEVEL + 1}))
    assert older.start().wait_exit(60) == 2
    assert f"at feature level {LEVEL + 1}, but this version supports only up to {LEVEL}" in older.log()
    assert "Install the version that the other members run" in older.log()
