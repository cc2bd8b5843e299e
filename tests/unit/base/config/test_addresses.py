"""The spellings of the external URL."""

import pytest

from discovery.base.config.loader import load
from discovery.base.errors import ConfigError


def external_url(text):
    return load(None, {"DISCOVERY_EXTERNAL_URL": text}, {}).http.external_url


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("", ""),
        ("HTTPS://LB.example.com./", "https://lb.example.com:443"),
        ("192.0.2.1:30850", "https://192.0.2.1:30850"),
        ("https://[2001:DB8:0::1]:1", "https://[2001:db8::1]:1"),
    ],
)
def test_external_url_is_canonical(text, url):
    assert external_url(text) == url


@pytest.mark.parametrize(
    "text",
    ["https://n2", "https://", ":8500", "0.0.0.0", "a.example/x", "a.example:70000", "u@a.example", "*.a.example"],
)
def test_unusable_external_url_is_refused(text):
    with pytest.raises(ConfigError, match="DISCOVERY_EXTERNAL_URL"):
        external_url(text)
