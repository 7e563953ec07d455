"""The results of a blind test: errors on published tables before anything was fitted to them.

Cross-validation is optimistic, because its tables shaped the model. Reports therefore quote these
"first scores", and the prediction intervals are sized to cover them.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from rehearsal.topologies.units import Ratio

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
        removed_overestimate: A component that was predicted far too slow, and has been corrected
            since. If set, this kind takes its lower bound from the other kinds.
        time_ratio_since: Today's predicted time ÷ that of the scored commit, as the median over
            the bundled tables of this kind. The stored errors are rescaled by this ratio.
    """

    title: str
    regimes: Sequence[str]
    median_error: Ratio
    coverage: Ratio
    biases: Sequence[float]
    slow_pcie_biases: Sequence[float] = ()
    removed_overestimate: str = ""
    time_ratio_since: Ratio = 1.0


class FirstScores(NamedTuple):
    """The first scores of all tables at one commit; most fields are as in `JobKindScore`.

    Fields:
        latest_errors: The median error of the latest scored release, by the title of a kind of job.
    """

    commit: str
    runs: int
    median_error: Ratio
    coverage: Ratio
    kinds: Sequence[JobKindScore]
    latest_errors: Mapping[str, Ratio]

    def find(self, regime: str) -> JobKindScore | None:
        """Return the scores of the kind of job that an interval kind belongs to, if any."""
        return next((kind for kind in self.kinds if regime in kind.regimes), None)


def load_first_scores() -> FirstScores:
    """Load the latest first scores."""
    content = tomllib.loads(FIRST_SCORES_FILE.read_text("utf-8"))
    del content["format"]
    return FirstScores(**content | {"kinds": [JobKindScore(**kind) for kind in content["kinds"]]})
