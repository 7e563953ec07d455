"""Studies of workers apart: what their files say holds, and a sample runs again."""

import json
import tomllib
from statistics import median
from typing import get_args

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.studies import learning_curves, results
from rehearsal.calibration.studies.apart_drawing import KINDS
from rehearsal.calibration.studies.apart_plans import distance, predicted, shares_of
from rehearsal.calibration.studies.real_curves import real_curve
from rehearsal.calibration.studies.rows import Drawn
from rehearsal.calibration.torch_engine.processes.slots import slots
from rehearsal.calibration.torch_engine.processes.world import World
from rehearsal.simulator.planning.tables.schemes import Scheme

pytestmark = pytest.mark.xdist_group("apart-studies")  # shares the predictions


def rows(name):
    return tomllib.loads((results.FOLDER / f"{name}.toml").read_text())["row"]


@pytest.fixture(scope="module")
def plans():
    """Stored rows of the study, each with today's prediction of its plan."""
    return [
        (row, predicted(Drawn(row["name"], row["kind"], json.loads(row["plan"]))))
        for row in rows("emulated-apart-plans")
    ]


def test_random_plans_are_predicted_within_a_tenth(plans):
    assert len(plans) >= 30
    assert {row["kind"] for row, _ in plans} == set(KINDS)
    errors = [abs(now.predicted / row["measured_s"] - 1) for row, now in plans]
    assert median(errors) <= 0.1


def test_predicted_messages_are_those_that_were_sent(plans):
    for row, now in plans:
        assert now.others["exchanged"] == row["sent"], row["name"]


def test_staleness_is_as_measured_in_most_plans(plans):
    agrees = [
        distance(now.others["staleness"], row["measured_staleness"]) <= row["limit"]
        for row, now in plans
        if "measured_staleness" in row
    ]
    assert sum(agrees) >= 0.8 * len(agrees) > 0


@pytest.mark.parametrize("scheme", get_args(Scheme))
def test_time_to_a_loss_is_within_15_percent_of_the_measured_one(scheme):
    """The first three of the ten stored seeds are simulated again."""
    path = results.FOLDER / f"{learning_curves.NAME}.toml"
    runs = [run for run in learning_curves.recorded_runs(path) if run.scheme == scheme]
    plan, errors = learning_curves.plan_of(scheme), []
    for run in runs[:3]:
        problem = learning_curves.problem_of(plan, run.seed)
        curve, _ = learning_curves.simulated(plan, problem, run.seed, 10)
        time = learning_curves.reached(curve.points, run.loss)
        errors.append(abs(time / run.real - 1))
    assert median(errors) <= 0.15


def test_a_real_run_learns_what_the_simulated_one_does_and_no_sooner():
    plan = learning_curves.plan_of("local-sgd", step="20 ms")
    problem = learning_curves.problem_of(plan, 0)
    curve, batches = learning_curves.simulated(plan, problem, 0, 6)
    with World(slots(plan.world_size)) as world:
        points = real_curve(plan, problem, batches, 0, 6, world)
    losses = [point.loss for point in curve.points]
    assert [point.loss for point in points] == pytest.approx(losses, rel=1e-5)
    # Without an emulated network messages are fast, but steps are waited for.
    assert points[-1].time > 0.8 * 6 * 0.02


def test_distributions_are_compared_by_their_cumulative_shares():
    assert shares_of({}) == []
    assert shares_of({2: 1, 1: 3}) == [0.0, 0.75, 0.25]
    assert distance([1.0], [0.0, 0.0, 1.0]) == 1.0
