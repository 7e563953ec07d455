"""Errors on published tables before anything was fitted to them, which size the intervals.

Cross-validation is optimistic, because its tables shaped the model. The prediction intervals are
therefore sized to cover these "first scores" of version 0.4. Their coverage of these tables is
thus a fit, and reports quote the later tests of `output/reporting/accuracy_figures.py` instead.
"""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rehearsal.units import Ratio

FIRST_SCORES_FILE = Path(__file__).with_name("first_scores.toml")


class JobKindScore(NamedTuple):
    """The first scores of the tables of one kind of job.

    Fields:
        regimes: The workload categories that this kind of job includes.
        median_error: Median over tables of the mean absolute error in step time.
        coverage: Fraction of the runs inside the 90 % intervals of the scored commit.
        biases: Each table's mean of predicted / measured - 1.
        slow_pcie_biases: Those biases that are attributed to a slow PCIe host. Intervals cover
            them through each job's own PCIe traffic.
    """

    title: str
    regimes: Sequence[str]
    median_error: Ratio
    coverage: Ratio
    biases: Sequence[float]
    slow_pcie_biases: Sequence[float] = ()


def load_first_scores() -> list[JobKindScore]:
    """Load the first scores of each kind of job."""
    content = tomllib.loads(FIRST_SCORES_FILE.read_text("utf-8"))
    return [JobKindScore(**kind) for kind in content["kinds"]]
