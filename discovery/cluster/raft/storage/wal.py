"""The write-ahead log: Raft's entries, term and vote, stored in segments of framed batches (:mod:`.wal_format`).

It implements PySyncObj's journal interface, so the core uses it like a list. Changes stay in memory until the driver
collects them (:meth:`Wal.take`) and writes them (:meth:`Wal.write`) as one batch with one append and one fdatasync.
Every batch, and thus every segment, starts with the hard state (term and vote) and the commit index. All I/O goes
through a :class:`Disk`.

Contract:

* After :meth:`Wal.write` returns, :meth:`Wal.open` recovers at least that state after any crash. An interrupted write
  is recovered completely or not at all.
* :meth:`Wal.open` never returns altered data. Damage before the tail raises :class:`CorruptData`.
* If :meth:`Wal.write` raises :class:`DiskFull`, the disk is unchanged and the next :meth:`Wal.take` includes the batch
  again. After any other exception the caller must end the process, because a second fsync may report success for pages
  that the kernel has dropped.
* :meth:`Wal.open` does not trust the page cache. It rewrites and syncs the last batch, whose sync may have failed.
* Only reads are allowed between :meth:`Wal.take` and the end of :meth:`Wal.write`, which may run in another thread.

Hazard numbers refer to ``docs/internals/raft.md``.
"""

from collections.abc import Sequence
from typing import Final, overload

import msgspec

from discovery.base import limits
from discovery.base.errors import DiskFull
from discovery.cluster.raft.storage import wal_format
from discovery.cluster.raft.storage.wal_format import Batch, Entry, Segment, corruption_error, is_segment_name
lazy from discovery.cluster.raft.storage.disk import Disk

_REWRITTEN: Final = "wal.part"
_REWRITE_MARK: Final[list[tuple[int, list[Entry]]]] = [(0, []), (0, [])]
"""The first parts of a rewritten log. No other batch clears the log twice, and older versions can replay it."""
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Batch)


class Wal:
    """The Raft log on disk. Create it with :meth:`open`."""

    def __init__(self, disk: Disk, salt: int, segment_bytes: int, retained_bytes: int) -> None:
        self._disk = disk
        self._salt = salt
        self._segment_bytes = segment_bytes
        self._retained_bytes = retained_bytes
        self.entries: Final[list[Entry]] = []
        """The entries in memory. Only the methods of this class may change the list."""
        self._term = 0
        self._vote: str | None = None
        self._commit = self._commit_taken = 1
        self.hard_state_changed = False
        """Whether the term or vote changed since the engine cleared this flag, which it does before each pass."""
        self._header_due = False  # whether a batch is needed even without entries
        self._parts: list[tuple[int, list[Entry]]] = []
        self._taken: list[tuple[int, list[Entry]]] = []
        self._segments: list[Segment] = []
        self._obsolete: list[Segment] = []
        self._sequence = 1
        self._suffix = wal_format.OLD_SUFFIX
        self._tail = (0, b"")
        self.bytes_written = 0
        """The total bytes appended since :meth:`open`."""

    @classmethod
    def open(
        cls,
        disk: Disk,
        salt: bytes = b"",
        *,
        segment_bytes: int = limits.WAL_SEGMENT_BYTES,
        retained_bytes: int = limits.LOG_RETAINED_BYTES,
    ) -> Wal:
        """Recover the log up to the last complete batch. A torn tail is durably truncated before any other write.

        It also finishes an interrupted :meth:`rewrite`, or removes what that has begun.

        Args:
            disk: holds the segments.
            salt: a secret of the data directory (its incarnation), see :mod:`.wal_format`.
            segment_bytes: the size at which a new segment is started.
            retained_bytes: the minimum size that :meth:`compact` keeps.

        Raises:
            CorruptData: there is damage that a crash cannot cause. The error names the file and the offset.
        """
        wal = cls(disk, wal_format.derive_salt(salt), segment_bytes, retained_bytes)
        names = sorted(filter(is_segment_name, disk.list()))
        start = wal._find_start(names)
        replaced, names = names[:start], names[start:]
        for position, name in enumerate(names):
            wal._load(name, last=position == len(names) - 1)
        last = wal.entries[-1][1] if wal.entries else 1
        wal._commit = wal._commit_taken = max(1, min(wal._commit, last))
        if names:
            wal._resync_tail(names[-1])
        disk.sync_dir()
        # Only now is the name of a rewritten segment known to be durable.
        wal._remove_files([name for name in disk.list() if name in replaced or name == _REWRITTEN])
        return wal

    # -- hard state ---------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """Raft's current term."""
        return self._term

    @property
    def voted_for(self) -> str | None:
        """The node that this node voted for in the current term."""
        return self._vote

    # -- PySyncObj's journal interface --------------------------------------------------------------------------

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the term and vote. Both go into the next batch, so a crash cannot pair a new term with an old vote.

        PySyncObj expects them to be durable on return. The engine holds its messages back until they are.
        """
        assert term >= self._term, "the term must not decrease"
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term, self._vote = term, votedForNodeId
            self.hard_state_changed = self._header_due = True

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. ``idx`` must follow the last index, unless the log is empty."""
        entry = (command, idx, term)
        if not self.entries and not (self._parts and self._parts[-1] == (0, [])):
            self._parts = [(0, [])]
        self.entries.append(entry)
        if self._parts:
            _start, entries = self._parts[-1]
            if not entries or entries[-1][1] + 1 == idx:
                entries.append(entry)
                return
        self._parts.append((idx, [entry]))

    def clear(self) -> None:
        """Remove all entries, before the log restarts at a snapshot."""
        self.entries.clear()
        self._parts = [(0, [])]

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Remove the entries from list *position* ``entryFrom`` on."""
        if not entryFrom:
            self.clear()
        elif entryFrom < len(self.entries):
            index = self.entries[entryFrom][1]
            del self.entries[entryFrom:]
            self._parts.append((index, []))

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Drop the entries before list *position* ``entryTo`` from memory. :meth:`compact` removes the files."""
        del self.entries[:entryTo]

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self.entries[item]

    def __len__(self) -> int:
        return len(self.entries)

    def getRaftCommitIndex(self) -> int:
        """Return an index known to be committed. It is only a hint, and never past the end of the log (hazard 6)."""
        return self._commit

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Set the commit index. It is written with the next batch."""
        self._commit = raftCommitIndex

    @property
    def commit_pending(self) -> bool:
        """Whether the commit index has advanced since the last batch."""
        return self._commit > self._commit_taken

    def flush_commit(self) -> None:
        """Make the next :meth:`take` return a batch even if only the commit index has advanced."""
        self._header_due |= self.commit_pending

    def onOneSecondTimer(self) -> None:
        """Do nothing: the driver decides when to write."""

    # -- writing ------------------------------------------------------------------------------------------------

    @property
    def blank(self) -> bool:
        """Whether the log has no batch: none was ever written, or its files were emptied."""
        return not self.bytes_retained

    @property
    def segments(self) -> Sequence[Segment]:
        """The files of the log, oldest first."""
        return self._segments

    @property
    def bytes_retained(self) -> int:
        """The total size of all segments."""
        return sum(segment.size for segment in self._segments)

    def request_batch(self) -> None:
        """Make the next :meth:`take` return a batch even if nothing has changed."""
        self._header_due = True

    def take(self) -> bytes | None:
        """Return the changes since the last call as one batch for :meth:`write`, or ``None`` if there are none."""
        if not self._parts and not self._header_due:
            return None
        self._taken, self._parts, self._header_due = self._parts, [], False
        self._commit_taken = self._commit
        return _encoder.encode(Batch(self._term, self._vote, self._commit, self._taken))

    def write(self, batch: bytes) -> None:
        """Append a batch and sync it. This blocks, so use a thread.

        Args:
            batch: the result of :meth:`take`. Batches must be written in the order in which they were taken.

        Raises:
            DiskFull: the disk is unchanged, and the next :meth:`take` includes the batch again.
            OSError: the disk failed; the process must exit.
        """
        try:
            segment = self._append_or_free_space(batch)
        except DiskFull:
            self._parts, self._taken, self._header_due = self._taken, [], True
            raise
        self._update_segment_ranges(segment, self._taken)
        self._taken = []
        self._remove_obsolete()

    def initialize(self) -> None:
        """Write a first, empty batch (blocking), so that a lost log can later be distinguished from a new one."""
        if self.blank:
            self.write(self.take() or _encoder.encode(Batch(self._term, self._vote, self._commit, [])))

    def rewrite(self) -> None:
        """Replace all segments, whatever has become of them, by one with the entries in memory (blocking).

        It takes the place of :meth:`write` for the last batch. A durable snapshot must cover the earlier entries.
        """
        parts = [*_REWRITE_MARK, (0, self.entries)]
        batch = _encoder.encode(Batch(self._term, self._vote, self._commit, parts))
        frame = wal_format.encode(batch, self._sequence, self._salt)
        segment = Segment(self._sequence, self._suffix)
        # Under its final name, a torn write would pass for a log without entries and without a vote.
        self._disk.create(_REWRITTEN)
        try:
            self._disk.append(_REWRITTEN, frame)
        except DiskFull:
            self._disk.remove(_REWRITTEN)
            raise
        self._disk.sync(_REWRITTEN)
        self._disk.rename(_REWRITTEN, segment.name)
        self._disk.sync_dir()
        self._remove_files([name for name in self._disk.list() if is_segment_name(name) and name != segment.name])

        segment.size = len(frame)
        self._sequence += 1
        self._segments, self._obsolete = [segment], []
        self._parts, self._taken = [], []
        self._update_segment_ranges(segment, parts)

    def rename_segments(self) -> None:
        """Give all segments, also future ones, the suffix of feature level 17 (blocking). Both suffixes open."""
        self._suffix = wal_format.SUFFIX
        # The event loop may compact meanwhile. It moves a segment to the second list, so that one is read later.
        for segment in (*self._segments, *self._obsolete):
            name = wal_format.segment_name(segment.sequence, self._suffix)
            if segment.name != name:
                self._disk.rename(segment.name, name)
                segment.name = name
                self._disk.sync_dir()

    def compact(self, index: int) -> None:
        """Release the segments whose entries are all below ``index``, but keep at least ``retained_bytes``.

        The entries leave memory now. The next :meth:`write` removes the files, oldest first. Entry ``index`` itself is
        kept so that its term can be looked up.

        Args:
            index: the last index in a durable snapshot.
        """
        index = min(index, self.entries[-1][1]) if self.entries else 0
        retained = self.bytes_retained
        while len(self._segments) > 1 and self._segments[1].size:  # keep at least one batch: it holds the hard state
            segment = self._segments[0]
            if segment.max_index >= index or retained - segment.size < self._retained_bytes:
                break
            retained -= segment.size
            self._obsolete.append(self._segments.pop(0))
        self._drop_compacted_entries()

    def _drop_compacted_entries(self) -> None:
        """Drop the entries that are no longer in any segment, unless a pending batch replaces them anyway."""
        first = next((segment.first_index for segment in self._segments if segment.first_index is not None), None)
        if first is None or not self.entries or any(start <= first for start, _ in self._parts):
            return
        if self.entries[0][1] < first:
            del self.entries[: first - self.entries[0][1]]

    def _append_or_free_space(self, batch: bytes) -> Segment:
        """Append durably. If the disk is full, remove obsolete segments and retry, provided that a batch remains."""
        try:
            return self._append(batch)
        except DiskFull:
            if not self._obsolete or not any(segment.size for segment in self._segments):
                raise
        self._remove_obsolete()
        return self._append(batch)

    def _append(self, batch: bytes) -> Segment:
        segment = self._active_segment()
        frame = wal_format.encode(batch, self._sequence, self._salt)
        try:
            self._disk.append(segment.name, frame)
        except DiskFull:
            # Remove the partial frame, which would otherwise precede the retry. If a crash undoes this truncation, the
            # next start removes the frame as a torn tail.
            self._disk.truncate(segment.name, segment.size)
            raise
        self._disk.sync(segment.name)
        segment.size += len(frame)
        self.bytes_written += len(frame)
        self._sequence += 1
        return segment

    def _active_segment(self) -> Segment:
        """Return the segment to append to. Durably create a new one if there is none or the last one is full."""
        if self._segments and self._segments[-1].size < self._segment_bytes:
            return self._segments[-1]
        segment = Segment(self._sequence, self._suffix)
        self._disk.create(segment.name)
        self._disk.sync(segment.name)
        self._disk.sync_dir()
        self._segments.append(segment)
        return segment

    def _remove_obsolete(self) -> None:
        """Remove obsolete segments durably and oldest first, so that a crash cannot leave a gap in the log."""
        while self._obsolete:
            self._disk.remove(self._obsolete[0].name)
            self._disk.sync_dir()
            del self._obsolete[0]

    def _remove_files(self, names: Sequence[str]) -> None:
        for name in sorted(names):
            self._disk.remove(name)
            self._disk.sync_dir()

    def _update_segment_ranges(self, segment: Segment, parts: Sequence[tuple[int, list[Entry]]]) -> None:
        """Record which entry indices each segment holds."""
        for start, entries in parts:
            for other in self._segments:
                if other.first_index is not None and other.first_index >= start:
                    other.first_index = None
            if entries:
                segment.max_index = max(segment.max_index, entries[-1][1])
                if segment.first_index is None:
                    segment.first_index = entries[0][1]

    # -- loading ------------------------------------------------------------------------------------------------

    def _find_start(self, names: Sequence[str]) -> int:
        """Return the position of the newest segment from :meth:`rewrite`, or 0. It needs none of those before it."""
        for position in reversed(range(1, len(names))):
            if self._is_rewritten(names[position]):
                return position
        return 0

    def _is_rewritten(self, name: str) -> bool:
        """Read only the first batch. If that is damaged, loading reports it."""
        header = wal_format.header_at(memoryview(self._disk.read(name, 0, wal_format.HEADER_BYTES)), 0, self._salt)
        if header is None:
            return False
        data = self._disk.read(name, 0, wal_format.HEADER_BYTES + header.length)
        frame = wal_format.frame_at(memoryview(data), 0, self._salt)
        if frame is None:
            return False
        try:
            return _decoder.decode(frame.payload).parts[: len(_REWRITE_MARK)] == _REWRITE_MARK
        except msgspec.MsgspecError:
            return False

    def _load(self, name: str, *, last: bool) -> None:
        segment = self._next_segment(name)
        self._segments.append(segment)
        if name.endswith(wal_format.SUFFIX):
            self._suffix = wal_format.SUFFIX
        data = memoryview(self._disk.read(name))
        last_frame_offset = 0
        for frame in wal_format.frames(data, self._sequence, self._salt):
            last_frame_offset = segment.size
            self._replay(segment, frame)
        self._tail = (last_frame_offset, bytes(data[last_frame_offset : segment.size]))
        if segment.size < len(data):
            self._truncate_torn_tail(segment, data, last=last)

    def _resync_tail(self, name: str) -> None:
        """Make the last batch durable, because it may have been read from the page cache only.

        A killed process may not have reached its sync. After a *failed* sync, the kernel marks pages as clean that are
        not on disk, so another sync would report success. Only the last batch can be affected, because each batch is
        written after the previous sync. Overwriting it with its own bytes is harmless and forces the sync to write
        those pages.
        """
        offset, last_batch = self._tail
        if last_batch:
            self._disk.rewrite(name, offset, last_batch)
        self._disk.sync(name)

    def _next_segment(self, name: str) -> Segment:
        segment = Segment.from_name(name)
        if not self._segments:
            self._sequence = segment.sequence
        if segment.sequence != self._sequence or segment.name != name:
            raise corruption_error(
                name, 0, f"a segment is missing; the previous one ends at batch {self._sequence - 1}"
            )
        return segment

    def _replay(self, segment: Segment, frame: wal_format.Frame) -> None:
        try:
            batch = _decoder.decode(frame.payload)
        except msgspec.MsgspecError as error:
            raise corruption_error(
                segment.name, segment.size, f"cannot decode a batch with a valid checksum ({error})"
            ) from error
        for start, entries in batch.parts:
            self._replace(segment, start, entries)
        self._term, self._vote, self._commit = batch.term, batch.vote, batch.commit
        self._update_segment_ranges(segment, batch.parts)
        segment.size = frame.end
        self._sequence = frame.sequence + 1

    def _replace(self, segment: Segment, start: int, entries: list[Entry]) -> None:
        log = self.entries
        if log and start <= log[-1][1]:
            del log[max(0, start - log[0][1]) :]
        if entries and log and entries[0][1] != log[-1][1] + 1:
            raise corruption_error(segment.name, segment.size, f"entry {entries[0][1]} follows entry {log[-1][1]}")
        log += entries

    def _truncate_torn_tail(self, segment: Segment, data: memoryview, *, last: bool) -> None:
        """Truncate the torn tail of the last segment. Raise CorruptData if the damage cannot be a torn write."""
        offset = segment.size
        later_offset = wal_format.find_later_frame(data, offset, self._sequence, self._salt)
        if later_offset is not None:
            raise corruption_error(
                segment.name, offset, f"invalid batch, but a later batch begins at offset {later_offset}"
            )
        if not last:
            raise corruption_error(segment.name, offset, "invalid batch, but a later segment exists")
        if wal_format.has_foreign_frames(data, offset):
            raise corruption_error(
                segment.name, offset, "the log was written for another data directory (identity.json)"
            )
        self._disk.truncate(segment.name, offset)
        self._disk.sync(segment.name)
