"""docs/internals/storage.md matches the code: sizes, magic numbers, layouts and examples."""

import random
import re
from pathlib import Path

import msgspec

from discovery.base import limits
from discovery.cluster.raft.core import disk_space
from discovery.cluster.raft.protocol.entries import NO_OP, REGULAR
from discovery.cluster.raft.protocol.types import RaftSettings
from discovery.cluster.raft.storage import snapshots, wal_format
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal_format import PREFIX, SUFFIX, Batch, Segment
from harness.sim.disk import SimDisk

PAGE = (Path(__file__).parents[5] / "docs/internals/storage.md").read_text()
LAYOUT = r"^\| (\d+) \| (\d+|…) \| (.+?) \|$"


def example(first: str) -> bytes:
    """Return the bytes of the example block that starts with ``first``. Annotations follow two spaces."""
    (block,) = re.findall(rf"^```text\n({first}.*?)^```$", PAGE, re.M | re.S)
    return bytes.fromhex("".join(re.split(r"  +", line.strip())[0] for line in block.splitlines()))


def test_frame_layout_matches_the_code():
    rows = [(int(offset), length, what) for offset, length, what in re.findall(LAYOUT, PAGE, re.M)]
    frame = wal_format.encode(b"payload", 513, 7)
    ends = [0]
    for offset, length, _ in rows[:-1]:
        assert offset == ends[-1]
        ends.append(offset + int(length))
    assert rows[-1][0] == ends[-1] == wal_format.HEADER_BYTES
    assert frame[: ends[1]] == wal_format.MAGIC
    assert f"`{wal_format.MAGIC.decode()}`" in rows[0][2]
    assert f"{wal_format.FRAME_BYTES_MAX:,}" in rows[1][2]
    assert int.from_bytes(frame[ends[1] : ends[2]], "big") == len(b"payload")
    assert int.from_bytes(frame[ends[2] : ends[3]], "big") == 513


def test_batch_example_matches_the_encoder():
    salt = wal_format.derive_salt(b"0123456789abcdef0123456789abcdef")
    batch = Batch(1, "n1", 1, [(2, [(NO_OP, 2, 1)])])
    assert example("44 57 4c 31") == wal_format.encode(msgspec.msgpack.encode(batch), 2, salt)


def test_snapshot_example_matches_the_writer():
    disk = SimDisk(random.Random(1))
    writer = SnapshotStore(disk).writer(2, 1)
    writer.append(b"abc")
    file = writer.commit_sync()
    assert example("44 53 53 31") == disk.read(file.name)
    assert example("44 53 53 31").startswith(b"DSS1")


def test_names_sizes_and_times_match_the_code():
    assert Segment(1, SUFFIX).name == f"{PREFIX}{1:016x}{SUFFIX}"
    assert f"`raft/{PREFIX}SEQUENCE{SUFFIX}`" in PAGE
    assert snapshots.file_name(1, 2) == f"snapshot-{1:016x}-{2:016x}"
    assert f"at most {snapshots.CHUNK_BYTES_MAX:,})" in PAGE
    assert f"| `{NO_OP.hex()}` | A no-op" in PAGE
    assert f"| `{REGULAR.hex()}` | The log time" in PAGE
    assert f"reaches {limits.WAL_SEGMENT_BYTES // 2**20} MiB is closed" in PAGE
    assert f"keeps at least {limits.LOG_RETAINED_BYTES // 2**20} MiB" in PAGE
    assert f"buffered {limits.UNWRITTEN_LOG_BYTES_MAX // 2**20} MiB" in PAGE
    assert RaftSettings().snapshot_bytes == limits.SNAPSHOT_LOG_BYTES_MIN
    assert f"after {limits.SNAPSHOT_LOG_BYTES_MIN // 2**20} MiB of log" in PAGE
    assert f"After {disk_space.RETRY_S_MIN:g} s, backing off to {disk_space.RETRY_S_MAX:g} s" in PAGE
    assert f"After {disk_space.SAVE_RETRY_S_MIN:g} s, backing off to {disk_space.SAVE_RETRY_S_MAX:g} s" in PAGE
    assert f"({RaftSettings().election_min_s:g} s to {RaftSettings().election_max_s:g} s)" in PAGE
