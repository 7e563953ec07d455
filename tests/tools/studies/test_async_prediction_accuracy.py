"""Predictions for asynchronous schemes still match the stored measurements of real runs."""

import json
import tomllib
from statistics import median
from typing import get_args

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.simulator.planning.sections.synchronization_schemes import Scheme
from tools.data_folders import RESULTS_DIR
from tools.studies import learning_curves
from tools.studies.async_plans import (
    SCHEME_NAMES,
    ks_distance,
    predict_row,
    to_distribution,
)
from tools.studies.real_loss_curves import measure_real_curve
from tools.studies.study_records import SampledPlan


def load_measurements(name):
    return tomllib.loads((RESULTS_DIR / f"{name}.toml").read_text())["row"]


@pytest.fixture(scope="module")
def rows_and_predictions():
    """Each stored measurement of an emulated run, with the current prediction of its plan."""
    return [
        (row, predict_row(SampledPlan(row["name"], row["kind"], json.loads(row["plan"]))))
        for row in load_measurements("emulated-apart-plans")
    ]


def test_median_async_step_time_error_is_within_10_percent(rows_and_predictions):
    assert len(rows_and_predictions) >= 30
    assert {row["kind"] for row, _ in rows_and_predictions} == set(SCHEME_NAMES)
    errors = [
        abs(prediction.predicted_time / row["measured_s"] - 1)
        for row, prediction in rows_and_predictions
    ]
    assert median(errors) <= 0.1


def test_predicted_async_communication_equals_the_stored_measurements(rows_and_predictions):
    for row, prediction in rows_and_predictions:
        assert prediction.extra_predictions["exchanged"] == row["sent"], row["name"]


def test_predicted_staleness_distribution_matches_measurements_in_80_percent_of_plans(
    rows_and_predictions,
):
    matches = [
        ks_distance(prediction.extra_predictions["staleness"], row["measured_staleness"])
        <= row["limit"]
        for row, prediction in rows_and_predictions
        if "measured_staleness" in row
    ]
    assert sum(matches) >= 0.8 * len(matches) > 0


@pytest.mark.parametrize("scheme", get_args(Scheme))
def test_predicted_time_to_target_loss_is_within_15_percent_of_real_runs(scheme):
    """Checks the first three of the ten seeds whose real runs are stored."""
    path = RESULTS_DIR / f"{learning_curves.NAME}.toml"
    runs = [run for run in learning_curves.load_runs(path) if run.scheme == scheme]
    plan, errors = learning_curves.build_scheme_plan(scheme), []
    for run in runs[:3]:
        problem = learning_curves.build_problem(plan, run.seed)
        curve, _ = learning_curves.simulate_curve(plan, problem, run.seed, 10)
        time = learning_curves.time_to_loss(curve.points, run.loss)
        errors.append(abs(time / run.real - 1))
    assert median(errors) <= 0.15


def test_real_loss_curve_matches_the_simulated_one():
    plan = learning_curves.build_scheme_plan("local-sgd", step_time="20 ms")
    problem = learning_curves.build_problem(plan, 0)
    curve, batches = learning_curves.simulate_curve(plan, problem, 0, 6)
    with LocalWorld(local_slots(plan.world_size)) as world:
        points = measure_real_curve(plan, problem, batches, 0, 6, world)
    losses = [point.loss for point in curve.points]
    assert [point.loss for point in points] == pytest.approx(losses, rel=1e-5)
    # Messages are fast without an emulated network, but steps sleep for their time.
    assert points[-1].time > 0.8 * 6 * 0.02


def test_ks_distance_of_disjoint_staleness_distributions_is_one():
    assert to_distribution({}) == []
    assert to_distribution({2: 1, 1: 3}) == [0.0, 0.75, 0.25]
    assert ks_distance([1.0], [0.0, 0.0, 1.0]) == 1.0
