"""The errors on published runs that reports quote. `docs/accuracy.md` explains them.

A table's error is its mean absolute error in step time. Most of these tables are kept out of the
repository, so that nothing is fitted to them; only this summary is stored. No prediction or
interval depends on it.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.units import Ratio


class BlindTest(NamedTuple):
    """The median errors of one release on tables that had never been scored.

    The plans were model-written from the manual and each source's description, before their first
    prediction.

    Fields:
        step_error: The median over tables.
        coverage: The share of the runs inside their 90 % interval.
    """

    version: str
    num_tables: int
    num_runs: int
    step_error: Ratio
    coverage: Ratio


class KindScore(NamedTuple):
    """The median error over the tables of one kind of job.

    Fields:
        caveat: Why a user's job may be further off. Most of the tables guided the choice of
            mechanisms, so they are no blind test.
    """

    error: Ratio
    num_tables: int
    title: str
    caveat: str = "not a blind test"


BLIND_TESTS = (
    BlindTest(version="0.6", num_tables=14, num_runs=216, step_error=0.25, coverage=0.80),
    BlindTest(version="0.7", num_tables=11, num_runs=138, step_error=0.31, coverage=0.77),
    BlindTest(version="0.8", num_tables=11, num_runs=139, step_error=0.16, coverage=0.85),
)
"""Always quote all of them. Their medians cannot be pooled."""

KIND_SCORES = {
    "dense": KindScore(0.10, 17, "dense pretraining on NVIDIA GPUs"),
    "fine-tuning": KindScore(0.22, 14, "fine-tuning and long contexts"),
    "other-vendor": KindScore(0.06, 3, "AMD GPUs and TPUs", "a newer one was 30% off"),
    "pcie": KindScore(0.22, 7, "small jobs and PCIe hosts"),
    "vision": KindScore(0.17, 1, "vision-language models"),
    "moe": KindScore(0.22, 13, "MoE models"),
    "rl": KindScore(0.24, 4, "RL and DPO"),
    "slow": KindScore(0.26, 14, "slow networks, relaxed schemes and compression"),
    "captured": KindScore(0.23, 2, "captured models"),
}
"""The scores of version 0.8."""

MIXED_GPU_SCORE = KindScore(0.106, 1, "mixed GPUs", "its runs split the work evenly")
"""The first score of Sailor's table."""
