"""The measured step times that a calibration profile is fitted to, and their CV folds."""

from __future__ import annotations

from collections import defaultdict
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
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import rebase_profile
from rehearsal.topologies.units import Seconds
from tools.fitting.retiming import (
    KernelTimeCache,
    LoweredPlan,
    lower_for_retiming,
)

RowMask = NDArray[np.bool_]  # one entry per row


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FitDataset:
    """The plans of measured training runs, ready to simulate, and their step times [s]."""

    ids: tuple[str, ...]
    lowered_plans: tuple[LoweredPlan, ...]
    measured_times: FloatArray
    file_indices: IntArray

    @property
    def all_rows(self) -> RowMask:
        """The mask that selects every run."""
        return np.ones(len(self.ids), dtype=bool)

    def weights(self, mask: RowMask) -> FloatArray:
        """Return a weight per run, with equal totals per score file and zero outside `mask`."""
        weights = np.zeros(len(self.ids))
        file_indices = np.unique(self.file_indices[mask])
        for file_index in file_indices:
            in_file = mask & (self.file_indices == file_index)
            weights[in_file] = mask.sum() / len(file_indices) / in_file.sum()
        return weights

    def step_times(self, profile: Profile, num_profiles: int, mask: RowMask) -> FloatArray:
        """Predict the selected runs' step times, one column per calibration profile [s].

        A row whose profile extends `profile` keeps its own overrides.
        """
        kernel_caches: dict[str, KernelTimeCache] = defaultdict(dict)
        times = []
        for lowered_plan in compress(self.lowered_plans, mask):
            row_profile = rebase_profile(lowered_plan.job.profile.name, profile)
            times.append(
                lowered_plan.step_times(row_profile, num_profiles, kernel_caches[row_profile.name])
            )
        return np.array(times)


def build_dataset(files: Sequence[ScoreFile], profile: Profile) -> FitDataset:
    """Build the fit dataset from the score file rows that have `fit = true`.

    Raises:
        PlanError: A row is invalid, or has neither a step time nor a throughput.
    """
    ids = []
    lowered_plans = []
    measured_times = []
    file_indices = []
    issues = []
    for file_index, score_file in enumerate(files):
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
            row_profile = rebase_profile(plan.profile.name, profile)
            lowered_plans.append(lower_for_retiming(plan.with_profile(row_profile)))
            measured_times.append(time)
            file_indices.append(file_index)
    if not ids and not issues:
        issues.append(PlanIssue("fit", "no row in these files is marked for fitting (fit = true)"))
    if issues:
        raise PlanError(issues, ", ".join(score_file.path for score_file in files))
    return FitDataset(
        ids=tuple(ids),
        lowered_plans=tuple(lowered_plans),
        measured_times=np.array(measured_times, dtype=float),
        file_indices=np.array(file_indices, dtype=np.int64),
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


def make_folds(rows: FitDataset, num_folds: int) -> list[RowMask]:
    """Return the held-out mask of each cross-validation fold: every n-th run per file."""
    index_in_file = np.zeros(len(rows.ids), dtype=np.int64)
    for file_index in np.unique(rows.file_indices):
        in_file = rows.file_indices == file_index
        index_in_file[in_file] = np.arange(in_file.sum())
    masks = [index_in_file % num_folds == fold for fold in range(num_folds)]
    return [fold for fold in masks if fold.any()]
