"""The work of ``discovery status`` follows what it reports, not the number of services."""

from unittest import mock

from prometheus_client import parser

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node, running_node

SERVICES = 500


def samples_parsed_by_status(node: Node) -> int:
    with mock.patch.object(parser, "_parse_sample", wraps=parser._parse_sample) as parse:
        run_cli("status", "--server", node.url, code=None)
    return parse.call_count


def test_status_parses_no_metrics_of_single_services(tmp_path):
    body = {"address": "10.0.0.7", "ttl": None}
    items = [{"namespace": "default", "service": f"s{number}", "id": "a", "body": body} for number in range(SERVICES)]
    with running_node(tmp_path) as node:
        before = samples_parsed_by_status(node)
        assert node.request("POST", "registrations", {"instances": items}).json()["failed"] == 0

        after = samples_parsed_by_status(node)

    assert before > 0
    assert after < before + SERVICES / 2  # the routes that were used meanwhile add some
