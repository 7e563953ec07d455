"""The stored studies of asynchronous schemes still match the predictions."""

import json
import tomllib
from statistics import median
from typing import get_args

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.studies import learning_curves, results
from rehearsal.calibration.studies.async_plans import (
    SCHEME_NAMES,
    ks_distance,
    predict_row,
    to_distribution,
)
from rehearsal.calibration.studies.real_curves import measure_real_curve
from rehearsal.calibration.studies.rows import SampledPlan
from rehearsal.calibration.torch_engine.processes.slots import local_slots
from rehearsal.calibration.torch_engine.processes.world import LocalWorld
from rehearsal.simulator.planning.tables.schemes import Scheme

pytestmark = pytest.mark.xdist_group("apart-studies")  # shares the predictions


def load_rows(name):
    return tomllib.loads((results.RESULTS_DIR / f"{name}.toml").read_text())["row"]


@pytest.fixture(scope="module")
def rows_and_predictions():
    """The study's stored rows, each with the current prediction of its plan."""
    return [
        (row, predict_row(SampledPlan(row["name"], row["kind"], json.loads(row["plan"]))))
        for row in load_rows("emulated-apart-plans")
    ]


def test_median_step_time_error_is_within_10_percent(rows_and_predictions):
    assert len(rows_and_predictions) >= 30
    assert {row["kind"] for row, _ in rows_and_predictions} == set(SCHEME_NAMES)
    errors = [
        abs(prediction.predicted_time / row["measured_s"] - 1)
        for row, prediction in rows_and_predictions
    ]
    assert median(errors) <= 0.1


def test_predicted_communication_equals_the_recorded_one(rows_and_predictions):
    for row, prediction in rows_and_predictions:
        assert prediction.extra_predictions["exchanged"] == row["sent"], row["name"]


def test_staleness_distribution_matches_in_most_plans(rows_and_predictions):
    matches = [
        ks_distance(prediction.extra_predictions["staleness"], row["measured_staleness"])
        <= row["limit"]
        for row, prediction in rows_and_predictions
        if "measured_staleness" in row
    ]
    assert sum(matches) >= 0.8 * len(matches) > 0


@pytest.mark.parametrize("scheme", get_args(Scheme))
def test_time_to_target_loss_is_within_15_percent(scheme):
    """Simulate the first three of the ten stored seeds again."""
    path = results.RESULTS_DIR / f"{learning_curves.NAME}.toml"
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


def test_staleness_distance_compares_cumulative_distributions():
    assert to_distribution({}) == []
    assert to_distribution({2: 1, 1: 3}) == [0.0, 0.75, 0.25]
    assert ks_distance([1.0], [0.0, 0.0, 1.0]) == 1.0
