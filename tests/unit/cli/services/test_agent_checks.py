"""The check options of ``discovery register``."""

import pytest

CASES = [
    ("--check-http /healthz", [{"type": "http", "path": "/healthz"}]),
    ("--check-http Admin/x?a=1", [{"type": "http", "port": "admin", "path": "/x?a=1"}]),
    ("--check-http HTTPS://[::1]?a", [{"type": "https", "target": "::1", "port": 443, "path": "/?a"}]),
    ("--check-https localhost:8443/", [{"type": "https", "target": "localhost", "port": 8443}]),
    ("--check-tcp :5432 --check-fall 1", [{"type": "tcp", "port": 5432, "failure_threshold": 1}]),
    ("--check-grpc 9/a.B --check-grpc-tls", [{"type": "grpc", "port": 9, "service": "a.B", "tls": True}]),
    (
        "--check-tcp 1 --check-http 2 --check-interval 1m30s --check-method head --check-header A:b=c",
        [
            {"type": "http", "port": 2, "interval": 90, "method": "HEAD", "headers": {"A": "b=c"}},
            {"type": "tcp", "port": 1, "interval": 90},
        ],
    ),
]


@pytest.mark.parametrize(("flags", "checks"), CASES)
def test_check_options_become_the_checks_of_the_request(cli, server, flags: str, checks: object) -> None:
    server.respond_with((409, {}))
    cli("register", "web", *flags.split())
    assert server.requests[-1].json()["checks"] == checks


@pytest.mark.parametrize(
    "flags",
    [
        "--check-http http://user:secret@localhost/",
        "--check-https http://localhost/",
        "--check-tcp 80/path",
        "--check-tcp 70000",
        "--check-tcp 80 --check-method GET",
        "--check-http / --check-header secret",
    ],
)
def test_invalid_check_is_a_usage_error_that_hides_secrets(cli, server, flags: str) -> None:
    result = cli("register", "web", *flags.split())
    assert (result.exit_code, server.requests) == (2, [])
    assert "Error: --check-" in result.stderr
    assert "secret" not in result.stderr
