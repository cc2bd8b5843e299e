"""A silent worker counts as frozen only if it does not try to run."""

import os
import signal
import subprocess

import pytest

from discovery.cluster.feed.silence import FROZEN_CHECKS, SILENT_CHECKS, Silence


@pytest.fixture
def stopped_pid():
    with subprocess.Popen(["sleep", "60"]) as process:
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        yield process.pid
        process.kill()


def after_checks(count, pid):
    silence = Silence()
    for _ in range(count):
        silence.check(pid)
    return silence


def test_stopped_worker_is_reported_before_it_counts_as_frozen(stopped_pid):
    assert not after_checks(SILENT_CHECKS - 1, stopped_pid).is_long
    assert after_checks(SILENT_CHECKS, stopped_pid).is_long
    assert not after_checks(SILENT_CHECKS + FROZEN_CHECKS - 1, stopped_pid).is_frozen
    assert after_checks(SILENT_CHECKS + FROZEN_CHECKS, stopped_pid).is_frozen


def test_runnable_worker_is_not_frozen_although_it_gets_almost_no_cpu_time():
    silence = after_checks(20, os.getpid())
    assert silence.is_long
    assert not silence.is_frozen


def test_frame_ends_the_silence(stopped_pid):
    silence = after_checks(SILENT_CHECKS + FROZEN_CHECKS - 1, stopped_pid)
    silence.end()
    silence.check(stopped_pid)
    assert not silence.is_long
    assert not silence.is_frozen
