"""A daemon reports for how long new connections wait, also while it has no file to accept them."""

import os

import pytest

from discovery.base.system import resources
from discovery.daemon.frontend.late_connections import LateConnections
from harness.cluster.pressure import descriptor_limit


class Daemon:
    def __init__(self):
        self.now = 0.0
        self.reports = []
        self.late = LateConnections(self.reports.append, lambda: self.now)

    def lack_files_at(self, *times):
        with descriptor_limit([os.getpid()]):
            for time in times:
                self.now = time
                self.late.check_files()


@pytest.fixture
def daemon(monkeypatch):
    monkeypatch.setattr(resources, "_reported_s", {})
    return Daemon()


def test_only_long_waits_are_reported_and_not_each_of_them(daemon):
    for daemon.now, waited_s in [(0, 0.5), (0.1, 1.5), (0.2, 1.6), (0.5, 1.7)]:
        daemon.late.note_wait(waited_s)
    assert daemon.reports == [1.5, 1.7]


def test_wait_grows_while_no_file_is_free_and_starts_again_after_a_recovery(daemon):
    daemon.lack_files_at(0, 1, 2, 10, 11)
    assert daemon.reports == [1, 2, 1]


def test_lack_of_files_is_a_condition_with_a_remedy(daemon):
    daemon.lack_files_at(0)
    remedies = {each.what: each.remedy for each in resources.conditions()}
    assert "LimitNOFILE" in remedies["cannot accept connections: Too many open files"]
