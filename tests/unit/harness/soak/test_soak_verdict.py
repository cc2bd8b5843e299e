"""The verdict of the soak test."""

import random
from collections.abc import Callable

import pytest

from harness.bench.report import Report
from harness.soak.churn import Churn
from harness.soak.runner import DESCRIPTORS, FILES, HEAP, LOG, MEMORY, SAMPLES, judge
from harness.soak.trend import Trend


def problems(at_minute: Callable[[float], float], measure: str = MEMORY, finished: int = 1000, failed: int = 0):
    churn = Churn([], [])
    churn.finished["agent"], churn.failed["agent"], churn.last_errors["agent"] = finished, failed, "n1: 503"
    churn.finished += {}  # drops a count of 0
    samples = [at_minute(120 * number / SAMPLES) for number in range(SAMPLES + 1)]
    return judge({(measure, "n1"): samples}, churn, Report())


@pytest.mark.parametrize("period", [1.3, 4, 11, 17, 29])
@pytest.mark.parametrize("phase", [0, 3, 7])
def test_sawtooth_passes_unless_it_has_a_slow_leak(period, phase):
    def sawtooth(minute: float) -> float:
        return 80 + 8 * ((minute + phase) % period) / period

    assert problems(sawtooth) == []
    (problem,) = problems(lambda minute: sawtooth(minute) + 0.08 * minute)
    assert problem.startswith("n1 still rises")


def test_growth_in_the_first_half_passes():
    assert problems(lambda minute: 46 + min(minute, 58)) == []


def test_late_burst_passes():
    assert problems(lambda minute: 100 if 110 < minute < 115 else 80) == []


def test_earlier_spike_does_not_hide_a_leak():
    assert problems(lambda minute: 200 if minute == 70 else 80 + 0.04 * minute)


def test_descriptor_leak_shows_through_noise():
    noise = random.Random(1)
    assert problems(lambda minute: noise.randint(100, 120), DESCRIPTORS) == []
    assert problems(lambda minute: noise.randint(100, 120) + minute // 3, DESCRIPTORS)


@pytest.mark.parametrize(
    ("resident_rise", "heap_rise", "failed_measures"), [(4, 0, []), (0, 1.2, [HEAP]), (9, 0, [MEMORY])]
)
def test_resident_memory_may_swing_where_the_heap_is_judged(resident_rise, heap_rise, failed_measures):
    churn = Churn([], [])
    churn.finished["agent"] = 1000
    series = {
        (MEMORY, "n1"): [200] * 30 + [200 + resident_rise] * 10,
        (HEAP, "n1"): [150] * 30 + [150 + heap_rise] * 10,
    }

    found = judge(series, churn, Report())

    assert [measure for measure in (MEMORY, HEAP) if measure in "".join(found)] == failed_measures


def test_only_the_log_may_rise_by_a_segment():
    def one_more_segment(minute: float) -> float:
        return 40 if minute > 90 else 32

    assert problems(one_more_segment, LOG) == []
    assert problems(one_more_segment, FILES)
    assert problems(lambda minute: 32 + minute, LOG)


def test_level_run_fails_if_the_load_did_not_work():
    assert problems(lambda minute: 80, failed=10) == []
    assert problems(lambda minute: 80, failed=11) == ["agent failed 11 of 1000 times, last at n1: 503"]
    assert problems(lambda minute: 80, finished=0) == ["no scenario has finished"]


def test_too_few_samples_are_rejected():
    with pytest.raises(ValueError, match="needs 8 samples"):
        Trend.of([1.0] * 7)
