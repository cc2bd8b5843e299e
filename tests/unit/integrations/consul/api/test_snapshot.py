"""``/v1/snapshot``: native backups in Consul's container."""

import gzip
import hashlib
import io
import json
import tarfile
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.cluster.store.snapshot import backup, wrappers
from discovery.integrations.consul.protocol import snapshot_archive


def archive(**files: bytes) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, content in files.items():
            header = tarfile.TarInfo(name.replace("_", "."))
            header.size = len(content)
            tar.addfile(header, io.BytesIO(content))
    return buffer.getvalue()


async def value(client: Any) -> bytes:
    return bytes((await client.request("GET", "/v1/kv/a?raw")).body)


async def test_saved_snapshot_has_consuls_checksums_and_restores(client: Any) -> None:
    await client.request("PUT", "/v1/kv/a", b"old")
    saved = (await client.request("GET", "/v1/snapshot")).body
    with tarfile.open(fileobj=io.BytesIO(saved)) as tar:
        files = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
    sums = {name: digest for digest, name in map(str.split, files.pop("SHA256SUMS").decode().splitlines())}
    assert sums == {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    assert json.loads(files["meta.json"])["Size"] == len(files["state.bin"])
    for path, body in (("/v1/snapshot", saved), ("/api/v1/snapshot?force=true", files["state.bin"])):
        await client.request("PUT", "/v1/kv/a", b"new")
        assert ((await client.request("PUT", path, body)).status, await value(client)) == (200, b"old")


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (archive(meta_json=b"{}", state_bin=b"\x81\xa9LastIndex\x05"), "consul kv import"),
        (archive(meta_json=b"{}"), "no state.bin"),
        (archive(meta_json=bytes(2**21)), "bytes besides state.bin"),
        (archive(state_bin=b"discovery-snapshot ")[:-4], "truncated"),
        (gzip.compress(b"x" * 1024), "not a discovery snapshot"),
        (b"plain text", "not a discovery snapshot"),
        (b"", "truncated"),
    ],
    ids=["consul", "no state", "padding", "cut", "no tar", "no gzip", "empty"],
)
async def test_invalid_snapshot_changes_nothing(client: Any, body: bytes, text: str) -> None:
    await client.request("PUT", "/v1/kv/a", b"kept")
    response = await client.request("PUT", "/v1/snapshot", body)
    assert (response.status, await value(client)) == (400, b"kept")
    assert text in response.body.decode()


@settings(derandomize=True, deadline=None, max_examples=50)
@given(st.binary(max_size=1100), st.sampled_from([1, 512, 2000]), st.sampled_from([3, 512, 2**20]))
def test_state_survives_any_chunking(part: bytes, repeats: int, step: int) -> None:
    state = [backup.MAGIC, *[part] * repeats]
    packed = b"".join(snapshot_archive.pack(lambda: state, 5, 1, 0))
    blocks = (packed[start : start + step] for start in range(0, len(packed), step))
    assert b"".join(wrappers.unwrap(blocks)) == b"".join(state)
