"""Studies of workers apart: what their files say holds, and a sample runs again."""

import json
import tomllib
from statistics import median
from typing import get_args

import pytest

pytest.importorskip("torch.distributed")

from rehearsal import Plan, simulate
from rehearsal.calibration.studies import learning_curves, results
from rehearsal.calibration.studies.apart_drawing import KINDS
from rehearsal.calibration.studies.apart_plans import distance, shares_of
from rehearsal.calibration.studies.real_curves import real_curve
from rehearsal.calibration.torch_engine.processes.slots import slots
from rehearsal.calibration.torch_engine.processes.world import World
from rehearsal.calibration.torch_engine.running import as_run
from rehearsal.simulator.planning.tables.value_types import Scheme


def rows(name):
    return tomllib.loads((results.FOLDER / f"{name}.toml").read_text())["row"]


def test_random_plans_were_predicted_within_a_tenth_and_sent_what_they_should():
    found = rows("emulated-apart-plans")
    assert len(found) >= 30
    assert {row["kind"] for row in found} == set(KINDS)
    errors = [abs(row["predicted_s"] / row["measured_s"] - 1) for row in found]
    assert median(errors) <= 0.1
    assert all(row["sent"] == row["exchanged"] for row in found)


def test_staleness_is_as_predicted_in_most_plans():
    found = [row for row in rows("emulated-apart-plans") if "distance" in row]
    for row in found:
        apart = distance(row["staleness"], row["measured_staleness"])
        assert apart == pytest.approx(row["distance"], abs=2e-3)
    agreeing = [row for row in found if row["distance"] <= row["limit"]]
    assert len(agreeing) >= 0.8 * len(found)


def test_predictions_of_the_file_still_hold():
    plans = [(json.loads(row["plan"]), row) for row in rows("emulated-apart-plans")]
    steady = [each for each in plans if "jitter" not in each[0]["cluster"]]
    for plan, row in steady[:4]:
        again = simulate(as_run(Plan.from_mapping(plan)))
        assert again.step_time_s == pytest.approx(row["predicted_s"], rel=1e-3)


def test_every_scheme_reaches_a_loss_within_15_percent_of_the_simulated_time():
    runs = learning_curves.recorded_runs(
        results.FOLDER / f"{learning_curves.NAME}.toml"
    )
    for scheme in get_args(Scheme):
        errors = [abs(run.error) for run in runs if run.scheme == scheme]
        assert len(errors) == 10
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
