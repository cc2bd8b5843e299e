"""The OpenAPI document, checked against a real node by schemathesis, and the page that displays it."""

import subprocess
from pathlib import Path

import pytest

from harness.cluster.nodes import Node
from harness.cluster.requirements import require_client

CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "negative_data_rejection",
)
ENDLESS = ("/api/v1/watch", "/api/v1/feed", "/api/v1/snapshot")


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """The fuzzer would revoke its own token."""
    return open_node


@pytest.mark.system
@pytest.mark.long  # even three examples need a minute of CPU time
@pytest.mark.timeout(1800)
def test_responses_conform_to_openapi(node: Node, tmp_path: Path) -> None:
    """Valid and invalid requests cause no 5xx and no undocumented status, header or body."""
    line = [require_client("schemathesis"), "--config-file", str(Path(__file__).with_name("schemathesis.toml"))]
    line += ["run", f"{node.url}/openapi.json", "--mode", "all", "--phases", "coverage,fuzzing", "--seed", "1"]
    line += ["--max-examples", "60", "--checks", ",".join(CHECKS), "--no-color", "--generation-database", "none"]
    for path in ENDLESS:
        line += ["--exclude-path", path]
    result = subprocess.run(line, capture_output=True, text=True, cwd=tmp_path, check=False, timeout=1700)
    assert result.returncode == 0, result.stdout[-6000:] + result.stderr[-2000:]
    assert node.request("GET", "/readyz").status == 200


def test_docs_page_uses_only_local_resources(node: Node) -> None:
    page = node.request("GET", "/docs")
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert "script-src 'self'" in page.headers["content-security-policy"]
    for path, media in (("/docs/docs.js", "text/javascript"), ("/docs/docs.css", "text/css")):
        assert path in page.body.decode()
        assert node.request("GET", path).headers["content-type"] == f"{media}; charset=utf-8"
    assert node.request("GET", "/openapi.json").json()["openapi"] == "3.1.0"
