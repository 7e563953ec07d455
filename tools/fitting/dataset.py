"""The measured step times that a calibration profile is fitted to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from rehearsal.calibration.score_files.records import ScoreFile, ScoreRow
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import rebase_profile
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Seconds

RowMask = NDArray[np.bool_]  # one entry per row


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FitDataset:
    """The plans of measured training runs, ready to simulate, and their step times [s]."""

    ids: tuple[str, ...]
    plans: tuple[ResolvedPlan, ...]
    measured_times: FloatArray

    @property
    def all_rows(self) -> RowMask:
        """The mask that selects every run."""
        return np.ones(len(self.ids), dtype=bool)

    def step_times(self, profile: Profile, mask: RowMask) -> FloatArray:
        """Predict the selected runs' step times [s].

        A row whose profile extends `profile` keeps its own overrides.
        """
        times = [
            step_time_with_profile(plan, rebase_profile(plan.profile.name, profile))
            for plan in compress(self.plans, mask)
        ]
        return np.array(times)


def build_dataset(files: Sequence[ScoreFile]) -> FitDataset:
    """Build the fit dataset from the score file rows that have `fit = true`.

    Raises:
        PlanError: A row is invalid, or has neither a step time nor a throughput.
    """
    ids = []
    plans = []
    measured_times = []
    issues = []
    for score_file in files:
        for row in score_file.rows:
            if not row.is_fit:
                continue
            row_plan = build_row_plan(score_file, row)
            plan = resolve_plan(row_plan) if isinstance(row_plan, Plan) else None
            time = _measured_step_time(row, plan) if plan else None
            if plan is None or time is None:
                message = "is marked for fitting, but has no measured step time or throughput"
                issues.append(PlanIssue(row.id, message, override=row.location))
                continue
            ids.append(f"{score_file.path}: {row.id}")
            plans.append(plan)
            measured_times.append(time)
    if not ids and not issues:
        issues.append(PlanIssue("fit", "no row in these files is marked for fitting (fit = true)"))
    if issues:
        raise PlanError(issues, ", ".join(score_file.path for score_file in files))
    return FitDataset(
        ids=tuple(ids),
        plans=tuple(plans),
        measured_times=np.array(measured_times, dtype=float),
    )


def _measured_step_time(row: ScoreRow, plan: ResolvedPlan) -> Seconds | None:
    """Return the measured step time, or derive it from a throughput [s]."""
    samples = plan.batch.global_
    tokens = samples * plan.built_model.tokens_per_sample
    work_per_step = {
        "samples_per_s": samples,
        "tokens_per_s": tokens,
        "tokens_per_s_per_device": tokens / plan.world_size,
    }
    if "step_time_s" in row.measured:
        return row.measured["step_time_s"]
    rate_names = (name for name in work_per_step if name in row.measured)
    return next((work_per_step[name] / row.measured[name] for name in rate_names), None)
