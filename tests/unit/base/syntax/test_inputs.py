"""The grammar of typed values."""

import contextlib
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from discovery.base import model
from discovery.base.syntax import inputs

listen = partial(inputs.listen_address, default_port=8500)


@pytest.mark.parametrize(
    ("parser", "value", "expected"),
    [
        (inputs.duration_ms, "1m30s", 90_000),
        (inputs.duration_ms, " 1H 30m\r", 5_400_000),
        (inputs.duration_ms, "1m0s", 60_000),
        (inputs.duration_ms, "30d", 2_592_000_000),
        (inputs.duration_ms, "1.5", 1500),
        (inputs.duration_ms, "1ns", 1),
        (inputs.whole_seconds, "5s", 5),
        (inputs.boolean, "Yes", True),
        (inputs.boolean, 0, False),
        (inputs.log_level, "WARN", "warning"),
        (partial(inputs.choice, choices=model.STATUSES), "Not-Ready", "not_ready"),
        (inputs.port_spec, "DNS = 53/UDP", ("dns", 53, "udp")),
        (inputs.port_spec, 8080, (None, 8080, "tcp")),
        (listen, "LocalHost:1", "127.0.0.1:1"),
        (listen, ":1", "0.0.0.0:1"),
        (listen, "10.0.0.1", "10.0.0.1:8500"),
        (listen, "::1", "[::1]:8500"),
        (listen, "[::]:0", "[::]:0"),
        (listen, "2001:db8::8888", "[2001:db8::8888]:8500"),
        (inputs.server_url, "localhost", "http://localhost:8500"),
        (inputs.server_url, "HTTPS://Node.example/", "https://node.example"),
        (inputs.server_url, "http://[::1]:1/prefix/", "http://[::1]:1/prefix"),
    ],
)
def test_spelling_is_accepted(parser: Callable[[Any], Any], value: object, expected: object) -> None:
    assert parser(value) == expected


@pytest.mark.parametrize(
    ("parser", "value", "cause"),
    [
        (inputs.duration_ms, "3M", "minutes or months"),
        (inputs.duration_ms, "1m30", "such as 10s"),
        (inputs.duration_ms, 10**400, "292 years"),
        (partial(inputs.duration_ms, bare_unit=None), "10", "must have a unit"),
        (inputs.whole_seconds, "1500ms", "whole number of seconds"),
        (inputs.port_spec, "8080:80", "give one port"),
        (inputs.port_spec, "80/http", "tcp, udp, sctp"),
        (listen, "8500", "give a host too"),
        (listen, "::1:8500", "in brackets"),
        (listen, "localhost.example:1", "IP address or localhost"),
        (listen, "http://127.0.0.1:1", "not a URL"),
        (listen, "", "HOST"),
    ],
)
def test_error_names_the_cause(parser: Callable[[Any], Any], value: object, cause: str) -> None:
    with pytest.raises(inputs.InvalidValue, match=cause):
        parser(value)


def test_protocols_are_those_of_the_model() -> None:
    assert inputs.PROTOCOLS == model.PROTOCOLS


def test_normal_forms_are_stable_and_other_text_raises_only_invalid_value() -> None:
    generator = random.Random(1)
    parts = ["::1", "[", "]", ":", "80", "0", "127.0.0.1", "localhost", " ", "/", "http://", "s", ".", "\u0661", "="]
    for _ in range(5000):
        text = "".join(generator.choices(parts, k=generator.randrange(6)))
        for other in (inputs.duration_ms, inputs.port_spec, inputs.integer):
            with contextlib.suppress(inputs.InvalidValue):
                other(text)
        for parser in (listen, inputs.server_url):
            try:
                result = parser(text)
            except inputs.InvalidValue:
                continue
            assert parser(result) == result, text
