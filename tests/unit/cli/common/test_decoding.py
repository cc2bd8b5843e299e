"""Decoding of responses for commands."""

import pytest

from discovery.api.schema.responses.keys import Revision
from discovery.cli.common.decoding import decode
from discovery.client.protocol import Response


def response(body):
    return Response(200, {}, body, "http://n1")


def test_fields_of_a_newer_server_are_ignored():
    assert decode(response(b'{"revision": 7, "new": [1]}'), Revision) == Revision(7)


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b"{}", "missing required field `revision`"),
        (b'{"revision": "7"}', "Expected `int`, got `str` - at `$.revision`"),
        (b"<html>", "JSON is malformed"),
        (b"", "truncated"),
    ],
)
def test_body_that_does_not_fit_ends_the_command(body, cause, capsys):
    with pytest.raises(SystemExit) as ended:
        decode(response(body), Revision)
    error, hint = capsys.readouterr().err.splitlines()
    assert ended.value.code == 1
    assert error.startswith("error: cannot read the response of http://n1: ")
    assert cause in error
    assert hint.startswith("hint: the server may run another version")
