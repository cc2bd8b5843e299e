"""A follower of an API server whose token cannot be used for a moment."""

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
def test_a_token_that_is_none_for_a_moment_does_not_end_it(tmp_path: Path, text: bytes) -> None:
    api, store, said = ApiServer(), ObjectCache(), SimpleQueue[str]()
    api.token = "secret"
    token = tmp_path / "token"
    token.write_bytes(text)
    access = ApiConfig(api.url, token_file=token)
    followers = [Reflector(access, resource, store, said.put) for resource in ("services", "endpointslices")]
    for one in followers:
        one.start()
    assert "lines" not in said.get(timeout=WAIT_S)
    token.write_text("secret\n")
    assert store.synced(WAIT_S)
    for one in followers:
        one.stop()
    api.close()
    for one in followers:
        one.join(WAIT_S)
