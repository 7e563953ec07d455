"""The rows that a fit is made on, lowered once, and how much each of them counts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from rehearsal.calibration.fitting.repricing import Kernels, Numbers, Structure, structure
from rehearsal.calibration.score_files.records import Row, ScoreFile
from rehearsal.calibration.scoring.score import row_plan
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import plan_profile
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import rebased
from rehearsal.topologies.units import Seconds

Integers = NDArray[np.int64]
Chosen = NDArray[np.bool_]
"""Which rows take part, one entry a row."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Rows:
    """Measured rows, lowered.

    Fields:
        ids: file and row.
        structures: lowered plans.
        measured: step times [s].
        groups: number of each row's file.
    """

    ids: tuple[str, ...]
    structures: tuple[Structure, ...]
    measured: Numbers
    groups: Integers

    def weights(self, used: Chosen) -> Numbers:
        """Weights with the same total for each file; zero where not used."""
        weights = np.zeros(len(self.ids))
        groups = np.unique(self.groups[used])
        for group in groups:
            member = used & (self.groups == group)
            weights[member] = used.sum() / len(groups) / member.sum()
        return weights

    def step_times(self, profile: Profile, count: int, used: Chosen) -> Numbers:
        """Step times: a row each, a column for each profile [s].

        A row whose own profile adds to this one keeps what it adds.
        """
        kernels: dict[str, Kernels] = defaultdict(dict)
        times = []
        for one in compress(self.structures, used):
            own = rebased(one.job.profile.name, profile)
            times.append(one.step_times(own, count, kernels[own.name]))
        return np.array(times)


def lowered_rows(files: Sequence[ScoreFile], profile: Profile) -> Rows:
    """Rows that `files` mark as fitted on.

    Raises:
        PlanError: a row is invalid, or says nothing of the time of a step.
    """
    ids, structures, measured, groups = [], [], [], []
    faults = []
    for number, file in enumerate(files):
        for row in file.rows:
            if not row.is_fit:
                continue
            plan = row_plan(file, row)
            time = _step_time(row, plan) if isinstance(plan, Plan) else None
            if time is None or not isinstance(plan, Plan):
                problem = "is marked for fitting, but has no measured step time or throughput"
                faults.append(Fault(row.id, problem, given=row.place))
                continue
            ids.append(f"{file.path}: {row.id}")
            own = plan_profile(plan, plan.build_cluster()).name
            structures.append(structure(plan, rebased(own, profile)))
            measured.append(time)
            groups.append(number)
    if not ids and not faults:
        faults.append(Fault("fit", "no row in these files is marked for fitting (fit = true)"))
    if faults:
        raise PlanError(faults, ", ".join(file.path for file in files))
    return Rows(
        ids=tuple(ids),
        structures=tuple(structures),
        measured=np.array(measured, dtype=float),
        groups=np.array(groups, dtype=np.int64),
    )


def _step_time(row: Row, plan: Plan) -> Seconds | None:
    """Time of a step as it was measured, or as a measured rate has it [s]."""
    samples = plan.batch.global_
    tokens = samples * plan.build_model().tokens_per_sample
    in_a_step = {
        "samples_per_s": samples,
        "tokens_per_s": tokens,
        "tokens_per_s_per_device": tokens / plan.world_size,
    }
    if "step_time_s" in row.measured:
        return row.measured["step_time_s"]
    rates = (name for name in in_a_step if name in row.measured)
    return next((in_a_step[name] / row.measured[name] for name in rates), None)


def folds(rows: Rows, count: int) -> list[Chosen]:
    """Rows that each fold holds out: in each file every `count`-th."""
    place = np.zeros(len(rows.ids), dtype=np.int64)
    for group in np.unique(rows.groups):
        member = rows.groups == group
        place[member] = np.arange(member.sum())
    held = [place % count == fold for fold in range(count)]
    return [fold for fold in held if fold.any()]
