"""Golden: plans that really ran on emulated networks are predicted as well as then.

The times are those of the committed files; what is checked is today's prediction of
the same plans. The bounds are those that the study was made to meet: a median error of
8 % and a 90th percentile of 15 %, 12 % with real kernels, and 10 % for the factor of a
wrong order.
"""

import json
import tomllib
from dataclasses import replace
from pathlib import Path
from statistics import median

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.fitting.links import read_problem
from rehearsal.calibration.scoring.statistics import summarize
from rehearsal.calibration.studies import ring_orders, timed_plans
from rehearsal.calibration.studies.real_plans import plan_of
from rehearsal.calibration.studies.rows import Drawn
from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.results.of_step import run
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import parse_quantity

pytestmark = pytest.mark.xdist_group("emulated-study")  # shares the predictions

MEASURED = Path(__file__).parents[2] / "calibration" / "measured"
MEDIAN, P90, FACTOR = 0.08, 0.15, 0.10
MEDIAN_REAL = 0.12


def read(name):
    return tomllib.loads((MEASURED / f"{name}.toml").read_text("utf-8"))


@pytest.fixture(scope="module")
def predicted():
    """Stored rows of the study, each with today's prediction of its plan."""
    return [
        (row, timed_plans.predicted(Drawn(row["name"], "", json.loads(row["plan"]))))
        for row in read("emulated-plans")["row"]
    ]


def test_every_prediction_of_the_file_still_holds(predicted):
    for row, now in predicted:
        # To the digits of the file.
        assert now.predicted == pytest.approx(row["predicted_s"], abs=6e-6), row["name"]


def test_errors_are_within_the_bounds(predicted):
    errors = summarize(
        [(row["name"], now.predicted / row["measured_s"] - 1) for row, now in predicted]
    )
    assert errors.rows >= 40
    assert errors.median <= MEDIAN
    assert errors.p90 <= P90


@pytest.mark.parametrize(("other", "share"), [("unshared_s", 1 / 3), ("alone_s", 0.3)])
def test_a_prediction_without_contention_is_too_fast(predicted, other, share):
    """`unshared_s` has a cable between every two hosts; `alone_s` one op at a time."""
    missed = [row["measured_s"] > 1.05 * now.others[other] for row, now in predicted]
    assert sum(missed) >= share * len(missed)


@pytest.mark.parametrize(
    "kind", ["ring", "wheel", "star", "random", "tree", "halving-doubling", "parameter-server"]
)
def test_each_topology_and_algorithm_is_within_the_bound(predicted, kind):
    errors = [
        abs(now.predicted / row["measured_s"] - 1)
        for row, now in predicted
        if f'"{kind}"' in row["plan"]
    ]
    assert median(errors) <= MEDIAN


def test_predicted_bytes_are_those_that_were_sent(predicted):
    for row, now in predicted:
        sent = now.others["sent_bytes"]
        # Blocks are whole numbers of elements, four bytes each.
        assert row["measured_bytes"] == pytest.approx(sent, rel=1e-5)


def test_constants_come_from_two_hosts_only():
    problem = read_problem("gloo-emulated")
    assert {plan.cluster.nodes for plan in problem.plans} == {2}


def test_a_wrong_order_costs_the_factor_predicted():
    rows = {row["name"]: row for row in read("ring-orders")["row"]}
    for case in ring_orders.CASES:
        right, wrong = (run(case.job(order), "event").step_time for order in ("auto", case.wrong))
        measured = rows[case.name]["measured_factor"]
        assert wrong / right == pytest.approx(measured, rel=FACTOR), case.name


def test_plans_with_real_kernels_are_predicted_from_their_profile():
    """Predictions of the file still hold, and errors are within the bound."""
    errors = []
    for row in read("emulated-real-plans")["row"]:
        step_time = simulate(plan_of(json.loads(row["plan"]))).step_time_s
        assert step_time == pytest.approx(row["predicted_s"], abs=6e-6), row["name"]
        assert row["ledger_equal"], row["name"]
        errors.append((row["name"], step_time / row["measured_s"] - 1))
    found = summarize(errors)
    assert found.rows >= 40
    assert found.median <= MEDIAN_REAL


def test_no_step_went_into_the_profile_of_real_kernels():
    profile = read("emulated-cpu")
    assert "no whole step was fitted" in profile["basis"]
    assert profile["constants"].get("in_step", "1") == "1"
    path = str(MEASURED / "emulated-cpu.toml")
    found = load_profile(path).links["ethernet-1"]
    constants = read("gloo-two-hosts-cores")["link"]
    assert found.core_rate == parse_quantity(constants["core_rate"], "B/s")
    assert found.core_message == parse_quantity(constants["core_message"], "s")
    cable = load_profile("gloo-emulated").links["ethernet-1"]
    assert replace(found, core_rate=cable.core_rate, core_message=0.0) == cable
