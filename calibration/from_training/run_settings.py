"""The settings of the user's software that could explain runs, such as a loop over experts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

import numpy as np

from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.site_fit import SettingEffects
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.prediction.assumptions.candidates import iter_candidates
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


def predict_setting_effects(runs: Sequence[MeasuredTimes]) -> SettingEffects:
    """Return what each alternative to an assumption about software does to the runs' times."""
    by_run = [_list_settings(run) for run in runs]
    effects = {}
    for setting in dict.fromkeys(setting for own in by_run for setting in own):
        parts = (
            _predict_effect(run, setting) if setting in own else np.zeros(len(run.names))
            for run, own in zip(runs, by_run, strict=True)
        )
        effects[setting] = np.concatenate(list(parts))
    return effects


def merge_settings(*groups: Iterable[CalibratedSetting]) -> list[CalibratedSetting]:
    """Return the last setting of each library and key."""
    return list({(each.library, each.key): each for group in groups for each in group}.values())


def _list_settings(run: MeasuredTimes) -> list[CalibratedSetting]:
    record = run.record
    # The first two ran with their plans' settings. An RL step's time does not show which phase.
    if record.is_one_rank or record.is_backend or (run.plan.source.rollout and not record.phases_s):
        return []
    return [
        CalibratedSetting(library=run.plan.training.library, key=key, value=value)
        for candidate in iter_candidates(run.prediction)
        if candidate.kind == "software"
        for key, value in candidate.variant.changes.items()
    ]


def _predict_effect(run: MeasuredTimes, setting: CalibratedSetting) -> FloatArray:
    with suppress(RehearsalError):
        return np.log(run.predict({setting.key: setting.value}) / run.predict())
    return np.zeros(len(run.names))
