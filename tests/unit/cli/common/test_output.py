"""Tables and error messages of the command line."""

import json

import pytest

from discovery.api.schema.responses.services import PortView
from discovery.cli.common import output
from discovery.client.http import Response
from discovery.client.problem import format_problem


def response(status: int, body: object) -> Response:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return Response(status, {}, data, "http://n1")


def test_table_columns_fit_their_widest_cell() -> None:
    assert output.table(("A", "LONGER"), [("xyz", 1), ("", None)]) == "A    LONGER\nxyz  1\n-    -"


def test_table_escapes_control_characters() -> None:
    assert output.table(("A",), [("\x1b[31mred\n",)]) == "A\n\\x1b[31mred\\n"


def test_json_escapes_what_a_terminal_would_not_show(capsys) -> None:
    output.print_json({"\u202e": "é\x1b\x7f\x9b\u2028\udc80\U000e0041"})
    assert capsys.readouterr().out == '{"\\u202e": "é\\u001b\\u007f\\u009b\\u2028\\udc80\\udb40\\udc41"}\n'


def test_ports_are_formatted_like_the_option() -> None:
    ports = [PortView("http", 80, "tcp"), PortView(None, 53, "udp")]
    assert output.ports(ports) == "http=80,53/udp"


def test_problem_lists_every_field_with_its_rule() -> None:
    body = {
        "detail": "2 fields break a rule",
        "errors": [{"field": "ports[0].port", "rule": "must be 1..65535", "value": 70000}, {"field": "x", "rule": "y"}],
    }
    assert format_problem(response(400, body)) == (
        "2 fields break a rule (400 from http://n1)\n  ports[0].port: must be 1..65535 (got 70000)\n  x: y"
    )


def test_non_problem_response_is_reported_by_its_status() -> None:
    for body in (b"<html>", [], {"errors": 3}, {"errors": [{}]}):
        assert "502" in format_problem(response(502, body))


def test_control_characters_at_the_start_of_a_problem_are_escaped() -> None:
    assert format_problem(response(400, {"detail": "\r\nforged"})).startswith(r"\r\nforged")


def test_problem_escapes_control_characters() -> None:
    body = {"detail": "\x1b]0;x\x07", "errors": [{"field": "a\nb", "rule": "r"}]}
    assert "\x1b" not in format_problem(response(400, body))
    assert "\n  a\\nb: r" in format_problem(response(400, body))


@pytest.mark.parametrize("detail", ["a must be even", "a must be even; b must be odd"])
def test_problem_prints_each_rule_once(detail: str) -> None:
    errors = [{"field": "a", "rule": "must be even", "value": 1}, {"field": "b", "rule": "must be odd"}]
    assert format_problem(response(400, {"title": "Invalid input", "detail": detail, "errors": errors})) == (
        "Invalid input (400 from http://n1)\n  a: must be even (got 1)\n  b: must be odd"
    )


def test_problem_keeps_a_detail_that_says_more_than_its_fields() -> None:
    body = {"detail": "a must be even; b must be odd", "errors": [{"field": "a", "rule": "must be even"}]}
    assert format_problem(response(400, body)) == "a must be even; b must be odd (400 from http://n1)"


@pytest.mark.parametrize(
    ("command", "answer", "is_hinted"),
    [
        ("instances web", (400, {"errors": [{"field": "service_address", "rule": "is unknown; valid names…"}]}), True),
        ("drain web a --dry-run", (404, {"detail": "no such path; See /docs for all paths"}), True),
        ("kv get a", (404, {"detail": "no such key"}), False),
        ("instances web", (400, {"errors": [{"field": "service", "rule": "is too long"}]}), False),
    ],
)
def test_unknown_path_or_parameter_points_to_an_old_server(cli, server, command, answer, is_hinted) -> None:
    server.respond_with(answer)
    result = cli(*command.split())
    assert result.exit_code == 1
    assert ("may be older than this command" in result.stderr) == is_hinted
