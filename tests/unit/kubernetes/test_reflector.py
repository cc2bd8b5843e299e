"""A reflector whose token file is temporarily invalid."""

from __future__ import annotations

from pathlib import Path
from queue import SimpleQueue

import pytest

from discovery.kubernetes.cache import ObjectCache
from discovery.kubernetes.kubeconfig import ApiConfig
from discovery.kubernetes.reflector import Reflector
from harness.fakes.kubernetes import ApiServer

WAIT_S = 30.0


@pytest.mark.parametrize("text", [b"\xff\xfe", b"two\nlines", b""])
def test_reflector_recovers_from_invalid_token_file(tmp_path: Path, text: bytes) -> None:
    api, cache, messages = ApiServer(), ObjectCache(), SimpleQueue[str]()
    api.token = "secret"
    token = tmp_path / "token"
    token.write_bytes(text)
    config = ApiConfig(api.url, token_file=token)
    reflectors = [Reflector(config, resource, cache, messages.put) for resource in ("services", "endpointslices")]
    for reflector in reflectors:
        reflector.start()
    assert "lines" not in messages.get(timeout=WAIT_S)
    token.write_text("secret\n")
    assert cache.synced(WAIT_S)
    for reflector in reflectors:
        reflector.stop()
    api.close()
    for reflector in reflectors:
        reflector.join(WAIT_S)
