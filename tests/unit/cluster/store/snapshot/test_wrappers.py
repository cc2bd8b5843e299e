"""A backup comes out of its wrappers whole, or the error names the wrapper and the remedy."""

import bz2
import gzip
import io
import lzma
import random
import tarfile
import zipfile
from compression import zstd
from functools import partial

import pytest

from discovery.base.errors import CorruptData
from discovery.cluster.store.snapshot import backup, wrappers

CONTENT = backup.MAGIC + random.Random(1).randbytes(700) + bytes(2_000)
PEM = b"-----BEGIN CERTIFICATE-----\n" + b"BZh9ustarPK7z\n" * 30 + b"-----END CERTIFICATE-----\n"
SKIPPABLE_FRAME = b"P*M\x18\x01\0\0\0x"
xz = partial(lzma.compress, preset=0)


def tar(content, name="state.bin"):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        header = tarfile.TarInfo(name)
        header.size = len(content)
        archive.addfile(header, io.BytesIO(content))
    return buffer.getvalue()


def zipped(content):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("last.snapshot", content)
    return buffer.getvalue()


COMPRESSORS = {"gzip": gzip.compress, "bzip2": bz2.compress, "xz": xz, "zstd": zstd.compress}
WRAPPERS = COMPRESSORS | {
    "none": bytes,
    "lzma": partial(xz, format=lzma.FORMAT_ALONE),
    "pzstd": lambda content: SKIPPABLE_FRAME + zstd.compress(content),
    "tar": tar,
    "compressed archive": lambda content: xz(gzip.compress(tar(content))),
}


def unwrap(file, step=2**20):
    return b"".join(wrappers.unwrap(file[start : start + step] for start in range(0, len(file), step)))


@pytest.mark.parametrize("name", WRAPPERS)
def test_backup_comes_out_whatever_the_chunks(name):
    for content in (CONTENT, CONTENT[:30]):
        for step in (1, 7, 512, 2**20):
            assert unwrap(WRAPPERS[name](content), step) == content


@pytest.mark.parametrize("name", COMPRESSORS)
def test_streams_of_a_parallel_compressor_and_padding_are_read(name):
    compress = COMPRESSORS[name]
    for step in (1, 2**20):
        assert unwrap(compress(CONTENT[:600]) + compress(CONTENT[600:]) + bytes(8), step) == CONTENT


@pytest.mark.parametrize("name", COMPRESSORS)
def test_small_file_expands_in_bounded_chunks(name):
    content = CONTENT + bytes(2**20)
    chunks = list(wrappers.unwrap([COMPRESSORS[name](content)]))
    assert max(map(len, chunks)) <= 2**18 + 512
    assert b"".join(chunks) == content


@pytest.mark.parametrize("name", COMPRESSORS)
def test_truncated_or_damaged_file_names_its_compression(name):
    file = COMPRESSORS[name](CONTENT)
    with pytest.raises(CorruptData, match=f"truncated: its {name} data"):
        unwrap(file[:-3])
    with pytest.raises(CorruptData, match=f"cannot decompress the {name} file"):
        unwrap(file + b"unrelated bytes at the end")


@pytest.mark.parametrize("name", WRAPPERS)
def test_any_damage_raises_only_corrupt_data(name):
    rng = random.Random(name)
    for _ in range(20):
        file = bytearray(WRAPPERS[name](CONTENT))
        file[rng.randrange(600)] ^= rng.randrange(1, 256)
        reader = backup.Reader()
        with pytest.raises(CorruptData):  # noqa: PT012
            reader.push(unwrap(bytes(file)))
            reader.finish()


REFUSED = {
    "zip: unpack it with `unzip": zipped(CONTENT),
    "age: unpack it with `age --decrypt": gzip.compress(b"age-encryption.org/v1\n"),
    "tar archive with no state.bin: extract": gzip.compress(tar(CONTENT, "last.snapshot")),
    "Consul itself wrote": gzip.compress(tar(b"\x81\xa9LastIndex\x05")),
    "more than 4 wrappers": gzip.compress(xz(xz(xz(xz(CONTENT))))),
}


@pytest.mark.parametrize("message", REFUSED)
def test_other_wrapper_is_named_with_the_remedy(message):
    with pytest.raises(CorruptData, match=message):
        unwrap(REFUSED[message])


def test_python_without_a_compressor_names_the_command(monkeypatch):
    def missing():
        raise ImportError

    monkeypatch.setattr(zstd, "ZstdDecompressor", missing)
    with pytest.raises(CorruptData, match="this Python lacks: unpack it with `zstd -dc"):
        unwrap(zstd.compress(CONTENT))


@pytest.mark.parametrize("name", WRAPPERS)
def test_start_is_found_after_pem_text(name):
    file = WRAPPERS[name](CONTENT + PEM)
    assert wrappers.find_start(file) == 0
    assert wrappers.find_start(PEM + file) == len(PEM)
    assert wrappers.find_start(PEM) is None
