"""Importing a library with less memory changes nothing for the rest of the process."""

import os
import subprocess
import sys

import pytest

from discovery.base.system import libraries


@pytest.mark.parametrize("value", [None, "/etc/site-ca.pem"])
def test_ca_file_is_hidden_only_from_aiohttp(monkeypatch, value):
    monkeypatch.setenv("SSL_CERT_FILE", value or "")
    if value is None:
        monkeypatch.delenv("SSL_CERT_FILE")
    seen = {}
    with monkeypatch.context() as patch:
        patch.setattr("importlib.import_module", lambda name: seen.update({name: os.environ["SSL_CERT_FILE"]}))
        libraries.import_aiohttp()
    assert (seen, os.environ.get("SSL_CERT_FILE")) == ({"aiohttp": os.devnull}, value)


def test_msgspec_works_without_typing_extensions_which_stays_importable():
    code = """
from discovery.base.system import libraries
libraries.import_msgspec()
import msgspec, sys
print("typing_extensions" in sys.modules, msgspec.json.decode("[1]", type=tuple[int]))
import typing_extensions
"""
    result = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout == "False (1,)\n"
