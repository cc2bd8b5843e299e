"""The query strings of checks in stored outputs and records."""

import json

import pytest

from discovery.base.reserved_keys import catalog_names
from discovery.cluster.catalog.checks.redaction import public_output, public_url, public_value


@pytest.mark.parametrize(
    ("url", "shown"), [("/h", "/h"), ("/h?", "/h?"), ("/h?a=1?b", "/h?<hidden>"), ("/?<hidden>", "/?<hidden>")]
)
def test_url_keeps_all_but_its_query(url: str, shown: str) -> None:
    assert public_url(url) == shown


@pytest.mark.parametrize(
    "output",
    [
        "http 10.0.0.1:80/h?{}: status 503",
        "https [::1]:443/?{}: timed out",
        "HTTP GET https://db/h?{}: 200 OK",
        "check c critical for 60 s: HTTP GET http://db/h?{}",
    ],
)
def test_stored_output_loses_its_query(output: str) -> None:
    assert public_output(output.format("token=a:b&next=/x?y")) == output.format("<hidden>")


def test_other_text_keeps_its_question_mark() -> None:
    assert public_output("is the http server up? a?b") == "is the http server up? a?b"


def test_records_of_a_consul_check_lose_their_queries() -> None:
    def record(query: str) -> dict[str, object]:
        url = f"http://db/h?{query}"
        return {"output": f"HTTP GET {url}: 200 OK", "definition": {"http": url, "monitor": {"HTTP": url}}}

    key = f"{catalog_names.CHECKS}web/a/c"
    assert json.loads(public_value(key, json.dumps(record("pssst")).encode())) == record("<hidden>")
    output = b"HTTP GET http://db/h?%s: \xff"
    assert public_value(catalog_names.output_key(key), output % b"pssst") == output % b"<hidden>"
    assert public_value("mine", output) == output
