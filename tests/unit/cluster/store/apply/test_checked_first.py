"""Only its checks make an instance ready, unless its first registration asks for that."""

import random

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import ReportChecks, SetHold, SetHostMaintenance, SetStatus
from discovery.base.model import STATUSES, Check, Checks, Verdict

WEB = ("default", "web", "web-0")
CHECK = Check("http", 80, path="/")
CHECKS = Checks("n1", (CHECK,))


@pytest.fixture
def log(new_log):
    return new_log()


def record(log):
    return log.store.instance(*WEB)


def status(log):
    return record(log).spec.status


def judge(log, to):
    log(ReportChecks((Verdict(*WEB, record(log).mod_revision, to, "refused"),)))


@pytest.mark.parametrize("seed", range(10))
def test_no_command_makes_an_unproven_instance_ready(log, seed):
    pick = random.Random(seed).choice
    log.register(checks=CHECKS, host="e1")
    for _ in range(100):
        holder = pick([0, record(log).lease])
        fields = pick([{}, {"status": pick(STATUSES)}])
        commands = [
            log.registration(checks=CHECKS, host="e1", holder=holder, **fields),
            SetStatus(*WEB, pick(STATUSES), holder),
            SetHold(*WEB, pick(["drain", "host_drain", "maintenance"]), pick(["start", "end", "end", "end"])),
            SetHostMaintenance("e1", pick([True, False, False, False])),
        ]
        log(pick(commands))
        assert status(log) != "ready"


@pytest.mark.parametrize(
    ("checks", "address", "expected"),
    [
        ((replace(CHECK, interval_ms=30_000, headers=(("X-Key", "new"),)),), "10.0.0.7", "ready"),
        ((replace(CHECK, path="/other"),), "10.0.0.7", "not_ready"),
        ((CHECK, Check("tcp", 81)), "10.0.0.7", "not_ready"),
        ((CHECK,), "10.0.0.8", "not_ready"),
    ],
)
def test_pass_counts_only_for_the_same_target(log, checks, address, expected):
    log.register(checks=CHECKS, addresses=("10.0.0.7",))
    judge(log, "ready")
    log.register(checks=Checks("n2", checks), addresses=(address,))
    assert status(log) == expected


def test_registration_that_forgets_a_failing_check_keeps_the_result(log):
    log.register(checks=CHECKS)
    judge(log, "not_ready")
    log.register()
    assert status(log) == "not_ready"
    log.register(status="ready")
    assert status(log) == "ready"


def test_instance_that_its_check_removed_does_not_return_as_ready(log):
    lease = log.register(checks=CHECKS, status="ready").lease.id
    judge(log, "gone")
    log.register(checks=CHECKS, status="ready", holder=lease)
    assert status(log) == "not_ready"


@pytest.mark.parametrize("result", ["ready", "not_ready"])
def test_result_from_before_the_upgrade_stays(new_log, result):
    log = new_log(level=feature_levels.CHECKED_FIRST - 1)
    log.register(checks=CHECKS)
    judge(log, result)
    log.level = feature_levels.CHECKED_FIRST
    log.register(checks=CHECKS)
    assert status(log) == result


def test_operator_ends_only_a_not_ready_that_the_client_did_not_report(log):
    lease = log.register(status="not_ready").lease.id
    log(SetStatus(*WEB, "ready"))
    assert status(log) == "ready"

    log(SetStatus(*WEB, "not_ready", lease))
    log(SetStatus(*WEB, "not_ready"))
    log(SetStatus(*WEB, "ready"))
    assert status(log) == "not_ready"

    log(SetStatus(*WEB, "ready", lease))
    assert status(log) == "ready"


def test_status_ends_only_the_maintenance_that_a_status_started(log):
    log.register()
    log(SetStatus(*WEB, "maintenance"))
    log(SetStatus(*WEB, "ready"))
    assert status(log) == "ready"

    log(SetHold(*WEB, "maintenance", "start"))
    log(SetStatus(*WEB, "maintenance"))
    log(SetStatus(*WEB, "ready"))
    assert status(log) == "maintenance"


def test_status_does_not_end_a_maintenance_from_before_the_upgrade(new_log):
    log = new_log(level=feature_levels.CHECKED_FIRST - 1)
    log.register()
    log(SetHold(*WEB, "maintenance", "start"))
    log.level = feature_levels.CHECKED_FIRST
    log(SetStatus(*WEB, "ready"))
    assert status(log) == "maintenance"
