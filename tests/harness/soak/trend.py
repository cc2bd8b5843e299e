"""Decide whether a series of samples has leveled off. No I/O."""

import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

SAMPLES_MIN: Final = 8


class Trend(NamedTuple):
    """The course of one measure. The first half of a run fills the bounded tables, so it counts only for ``start``.

    Attributes:
        level, peak: the median and the maximum of the last quarter.
        rise: the smaller growth of the lowest and the highest decile, from the third quarter to the last. A leak lifts
            both. A sawtooth whose period fits in a quarter lifts neither, and a burst lifts only one.
    """

    start: float
    level: float
    peak: float
    rise: float

    @classmethod
    def of(cls, samples: Sequence[float]) -> Trend:
        """Summarize evenly spaced samples. Raises ValueError if there are too few."""
        if len(samples) < SAMPLES_MIN:
            raise ValueError(f"a trend needs {SAMPLES_MIN} samples, but there are {len(samples)}")
        quarter = len(samples) // 4
        third, last = samples[-2 * quarter : -quarter], samples[-quarter:]
        before, after = (statistics.quantiles(part, n=10, method="inclusive") for part in (third, last))
        return cls(samples[0], statistics.median(last), max(last), min(after[0] - before[0], after[-1] - before[-1]))
