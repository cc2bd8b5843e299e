"""The URLs at which the Consul syncs call their source. No request is sent."""

from pathlib import Path

import click
import pytest

from discovery.integrations.syncs.commands import consul
from discovery.integrations.syncs.commands.common import SourceOptions


@pytest.fixture
def urls(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_text("secret\n")
    (tmp_path / "empty").write_text("")
    monkeypatch.setattr(consul, "ConsulClient", lambda urls, *_: urls)

    def choose(source, files, variables):
        for name in ("CONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE", "CONSUL_HTTP_SSL", "CONSUL_CACERT"):
            monkeypatch.setenv(name, variables.get(name, ""))
        return consul.connect(SourceOptions((source,), **{name: Path(file) for name, file in files.items()}))

    return choose


@pytest.mark.parametrize(
    ("source", "files", "variables", "url"),
    [
        ("far", {}, {}, "http://far:8500"),
        ("far", {}, {"CONSUL_HTTP_SSL": "false"}, "http://far:8500"),
        ("far", {"token_file": "token"}, {}, "https://far:8500"),
        ("far", {"token_file": "empty"}, {}, "https://far:8500"),  # the sync reads it again
        ("far", {}, {"CONSUL_HTTP_TOKEN": "secret"}, "https://far:8500"),
        ("far", {}, {"CONSUL_HTTP_TOKEN_FILE": "empty"}, "https://far:8500"),
        ("http://far:8500", {"token_file": "token"}, {}, "http://far:8500"),
        (":8500", {"token_file": "token"}, {}, "http://127.0.0.1:8500"),
        (":8501", {"ca": "ca.pem"}, {}, "https://127.0.0.1:8501"),
        (":8501", {"cert": "client.pem"}, {}, "https://127.0.0.1:8501"),
        (":8501", {}, {"CONSUL_HTTP_SSL": "1"}, "https://127.0.0.1:8501"),
    ],
)
def test_scheme_of_the_source(urls, source, files, variables, url):
    assert urls(source, files, variables) == [url]


@pytest.mark.parametrize(
    ("files", "variables", "error"),
    [
        ({"ca": "ca.pem"}, {}, "--source-ca needs HTTPS"),
        ({"cert": "client.pem"}, {}, "--source-cert needs HTTPS"),
        ({}, {"CONSUL_HTTP_SSL": "true"}, "CONSUL_HTTP_SSL needs HTTPS"),
        ({}, {"CONSUL_HTTP_SSL": "ture"}, "CONSUL_HTTP_SSL must be"),
    ],
)
def test_tls_option_is_never_ignored(urls, files, variables, error):
    with pytest.raises(click.UsageError, match=error):
        urls("http://127.0.0.1:8500", files, variables)
