"""The driver's pass: which messages precede the sync, which follow it, and that no pass overlaps a sync."""

import asyncio
import threading

import pytest

from discovery.base.errors import CorruptData
from discovery.cluster.raft.driver import Driver
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.messages import AppendEntries, NextIndex
from discovery.cluster.raft.protocol.types import InstallSnapshot, Output, SaveSnapshot
from harness.waiting import until

APPEND = AppendEntries(1, 1, 0, 1, 0)
ACK = NextIndex(1, 2, reset=False, success=True)


class Fakes:
    """A fake engine, state machine, log and transport that records the order of calls."""

    def __init__(self):
        self.order = []
        self.outputs = []
        self.round_outputs = []
        self.disk = threading.Event()
        self.disk.set()
        self.jobs = []
        self.fatal_errors = []
        self.broken_log = None
        self.deadline = float("inf")
        self.configuration = object()

    # the engine
    def step(self):
        assert "sync begins" not in self.order or self.order.count("sync begins") == self.order.count("sync ends")
        self.order.append("step")
        return self.outputs.pop(0) if self.outputs else Output()

    def step_rounds(self):
        return self.round_outputs.pop(0) if self.round_outputs else None

    def synced(self):
        self.order.append("synced")

    def prepare_stop(self):
        self.order.append("prepare stop")

    def next_deadline(self):
        return self.deadline

    def members(self):
        return self.configuration, self.configuration

    def receive(self, peer, message):
        self.order.append("receive")
        return True

    def connected(self, peer, incarnation=""):
        self.order.append("connected")

    def disconnected(self, peer, closed_by_peer):
        self.order.append("disconnected")

    def job_done(self, job, result):
        self.jobs.append((job, result))

    # the machine
    def load(self, chunks):
        return list(chunks)

    # the log
    is_damaged = False

    def check(self):
        pass

    def write(self, batch):
        self.order.append("sync begins")
        self.disk.wait(5.0)
        if self.broken_log is not None:
            raise self.broken_log
        self.order.append("sync ends")

    # the transport
    def send(self, peer, frames):
        kinds = [frame[4:] for frame in frames]
        self.order += [f"{type(messages.decode(payload)).__name__} to {peer}" for payload in kinds]
        return True

    def mark_processed(self):
        pass


@pytest.fixture
async def fakes():
    fake = Fakes()
    fake.driver = Driver(fake, fake, fake, fake, fake, fatal=lambda *error: fake.fatal_errors.append(error))
    fake.driver.connected("n2")
    fake.driver.connected("n3")
    fake.driver.start()
    await fake.driver.next_pass()
    fake.order.clear()
    yield fake
    fake.disk.set()
    if fake.broken_log is not None:
        fake.driver._running = False  # the process would have ended
    await fake.driver.stop()


async def test_stop_writes_the_commit_index(fakes):
    await fakes.driver.stop()
    assert fakes.order[-3:] == ["prepare stop", "step", "synced"]


async def run(fakes, *outputs):
    fakes.outputs += outputs
    fakes.driver.wake()
    while fakes.outputs:
        fakes.driver.wake()
        await fakes.driver.next_pass()


async def test_early_messages_precede_the_sync_and_late_ones_follow_it(fakes):
    fakes.disk.clear()
    future = asyncio.get_running_loop().create_future()
    fakes.outputs.append(
        Output(early=[("n2", APPEND), ("n3", APPEND)], batch=b"x", late=[("n2", ACK)], resolved=[(future, 7)])
    )
    fakes.driver.wake()
    await until(lambda: "sync begins" in fakes.order)
    fakes.driver.receive("n2", ACK)
    await asyncio.sleep(0.02)
    assert not future.done()
    assert fakes.order == ["step", "AppendEntries to n2", "AppendEntries to n3", "sync begins", "receive"]
    fakes.disk.set()
    assert await future == 7
    assert fakes.order[5:8] == ["sync ends", "synced", "NextIndex to n2"]


async def test_confirmations_and_reads_do_not_wait_for_the_sync(fakes):
    fakes.disk.clear()
    read, first, second = (asyncio.get_running_loop().create_future() for _ in range(3))
    fakes.outputs.append(Output(batch=b"x", confirmed=[(first, 1)], readable=[(read, 5)]))
    fakes.driver.wake()
    assert (await first, await read) == (1, 5)
    fakes.round_outputs.append(Output(early=[("n2", APPEND), ("n3", APPEND)], confirmed=[(second, 1)]))
    fakes.driver.connected("n3")
    assert await second == 1
    assert [call for call in fakes.order if call != "sync begins"] == ["step", "connected", "AppendEntries to n2"]
    fakes.disk.set()
    await until(lambda: fakes.order.count("step") == 2)


@pytest.mark.parametrize("during_sync", [False, True])
async def test_read_waits_until_a_newly_applied_configuration_is_published(fakes, during_sync):
    """Callers look at the members and the feature level after a read barrier, and ``after_pass`` updates those."""
    read, confirmation = (asyncio.get_running_loop().create_future() for _ in range(2))
    results = {"confirmed": [(confirmation, 1)], "readable": [(read, 5)]}
    fakes.disk.clear()
    fakes.configuration = object()
    fakes.outputs.append(Output(batch=b"x", **({} if during_sync else results)))
    fakes.driver.after_pass = lambda: fakes.order.append("published")
    fakes.driver.wake()
    await until(lambda: "sync begins" in fakes.order)
    if during_sync:
        fakes.round_outputs.append(Output(**results))
        fakes.driver.wake()
    assert await confirmation == 1
    assert not read.done()
    fakes.disk.set()
    assert await read == 5
    assert "published" in fakes.order


async def test_pass_is_repeated_only_when_the_engine_is_due(fakes):
    await run(fakes, Output(batch=b"x"))
    await asyncio.sleep(0.02)
    assert fakes.order.count("step") == 1, "only an event or a deadline starts the next pass"
    fakes.deadline = 0.0
    fakes.driver.wake()
    await until(lambda: fakes.order.count("step") > 3)


async def test_pass_without_a_batch_does_not_sync(fakes):
    await run(fakes, Output(late=[("n2", ACK)]))
    await asyncio.sleep(0.02)
    assert fakes.order == ["step", "synced", "NextIndex to n2"]


async def test_late_messages_are_dropped_after_a_reconnect(fakes):
    fakes.disk.clear()
    fakes.outputs.append(Output(batch=b"x", late=[("n2", ACK), ("n3", ACK)]))
    fakes.driver.wake()
    await until(lambda: "sync begins" in fakes.order)
    fakes.driver.disconnected("n2", closed_by_peer=True)
    fakes.driver.connected("n2")
    fakes.disk.set()
    await until(lambda: "NextIndex to n3" in fakes.order)
    assert "NextIndex to n2" not in fakes.order


async def test_failed_sync_ends_the_process_before_anything_is_acknowledged(fakes):
    fakes.broken_log = OSError(28, "No space left on device")
    future = asyncio.get_running_loop().create_future()
    fakes.outputs.append(Output(batch=b"x", late=[("n2", ACK)], resolved=[(future, 7)]))
    fakes.driver.wake()
    await until(lambda: fakes.fatal_errors)
    assert fakes.fatal_errors[0] == ("cannot write the Raft log", fakes.broken_log)
    assert not future.done()
    assert "NextIndex to n2" not in fakes.order


async def test_result_for_a_cancelled_future_is_ignored(fakes):
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await run(fakes, Output(resolved=[(future, 7)]))
    await asyncio.sleep(0.01)
    assert fakes.fatal_errors == []


async def test_job_runs_concurrently_and_reports_its_result(fakes):
    gate = threading.Event()

    def chunks():
        gate.wait(5.0)
        yield b"x"

    class Writer:
        def append(self, chunk):
            pass

        def commit_sync(self):
            pass

    fakes.writer = lambda index, term: Writer()
    job = SaveSnapshot(5, 1, chunks)
    await run(fakes, Output(jobs=[job]), Output(late=[("n2", ACK)]))
    assert fakes.jobs == []
    gate.set()
    await until(lambda: fakes.jobs == [(job, None)])


async def test_stop_waits_for_a_running_snapshot_job(fakes):
    """Otherwise the next process to open the directory would delete the file that the job is writing."""
    started, gate, written = threading.Event(), threading.Event(), []

    class Writer:
        def append(self, chunk):
            started.set()
            gate.wait(5.0)

        def commit_sync(self):
            written.append(True)

    fakes.writer = lambda index, term: Writer()
    await run(fakes, Output(jobs=[SaveSnapshot(5, 1, lambda: [b"x"])]))
    await until(started.is_set)
    stop_task = asyncio.create_task(fakes.driver.stop())
    await until(lambda: not fakes.driver._writer._thread.is_alive())
    gate.set()
    await stop_task
    assert written == [True]


async def test_damaged_transfer_is_reported_and_disk_error_ends_the_process(fakes):
    class Receiver:
        def __init__(self, error):
            self.error = error

        def commit_sync(self):
            raise self.error

    damaged = InstallSnapshot(5, 1, Receiver(CorruptData("damaged")))
    await run(fakes, Output(jobs=[damaged]))
    await until(lambda: fakes.jobs)
    assert isinstance(fakes.jobs[0][1], CorruptData)
    await run(fakes, Output(jobs=[InstallSnapshot(6, 1, Receiver(OSError(5, "I/O error")))]))
    await until(lambda: fakes.fatal_errors)
    assert fakes.fatal_errors[0][0] == "cannot write or load a snapshot"


async def test_pending_sync_s_reports_the_age_of_the_current_write(fakes):
    assert fakes.driver.pending_sync_s == 0
    fakes.disk.clear()
    fakes.outputs.append(Output(batch=b"batch"))
    fakes.driver.wake()
    await until(lambda: fakes.driver.pending_sync_s > 0.01)
    fakes.disk.set()
    await until(lambda: fakes.order[-1] == "synced")
    assert fakes.driver.pending_sync_s == 0
