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

import pytest

from rehearsal.calibration.fitting.links import read_problem
from rehearsal.calibration.scoring.statistics import summarize
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.of_step import run
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import parse_quantity

MEASURED = Path(__file__).parents[2] / "calibration" / "measured"
MEDIAN, P90, FACTOR = 0.08, 0.15, 0.10
MEDIAN_REAL = 0.12
needs_real = pytest.mark.skipif(
    not (MEASURED / "emulated-real-plans.toml").exists(),
    reason="no study with real kernels has run yet",
)


def plan_of(keys):
    """A plan of the study with real kernels, with the profile that was committed."""
    path = str(MEASURED / "emulated-cpu.toml")
    cluster = {**keys["cluster"], "device": path, "profile": path}
    plan = Plan.from_mapping({**keys, "cluster": cluster})
    return plan.replace({"training.framework": "torch"})


def read(name):
    return tomllib.loads((MEASURED / f"{name}.toml").read_text("utf-8"))


@pytest.fixture(scope="module")
def predicted():
    """Rows of the study, each with the step time that is predicted now."""
    found = []
    for row in read("emulated-plans")["row"]:
        job = prepare(Plan.from_mapping(json.loads(row["plan"])), is_folded=False)
        found.append((row, run(job, "event").step_time))
    return found


def test_every_prediction_of_the_file_still_holds(predicted):
    for row, step_time in predicted:
        # To the digits of the file.
        assert step_time == pytest.approx(row["predicted_s"], abs=6e-6), row["name"]


def test_errors_are_within_the_bounds(predicted):
    errors = summarize(
        [(row["name"], time / row["measured_s"] - 1) for row, time in predicted]
    )
    assert errors.rows >= 40
    assert errors.median <= MEDIAN
    assert errors.p90 <= P90


def test_contention_matters_in_a_third_of_the_plans():
    """Against a cable between every two hosts; 13 of 40 also between different ops."""
    study = read("emulated-plans")
    for other, share in (("unshared_s", 1 / 3), ("alone_s", 0.3)):
        slower = [row["predicted_s"] > 1.05 * row[other] for row in study["row"]]
        assert sum(slower) >= share * len(slower)


def test_the_study_covers_graphs_rates_and_splits():
    plans = [json.loads(row["plan"]) for row in read("emulated-plans")["row"]]
    networks = [plan["cluster"]["network"] for plan in plans]
    assert {net["topology"] for net in networks} == {"ring", "wheel", "star", "random"}
    nodes = [plan["cluster"]["nodes"] for plan in plans]
    assert (min(nodes), max(nodes)) == (4, 12)
    algorithms = {plan["synchronization"]["algorithm"] for plan in plans}
    assert algorithms == {"ring", "tree", "halving-doubling", "parameter-server"}


def test_bytes_sent_are_those_of_the_table():
    for row in read("emulated-plans")["row"]:
        # Blocks are whole numbers of elements, four bytes each.
        assert row["measured_bytes"] == pytest.approx(row["sent_bytes"], rel=1e-5)


def test_constants_come_from_two_hosts_only():
    problem = read_problem("gloo-emulated")
    assert {plan.cluster.nodes for plan in problem.plans} == {2}


def test_a_wrong_order_costs_the_factor_predicted():
    rows = read("ring-orders")["row"]
    assert any(row["predicted_factor"] > 1.5 for row in rows if "wheel" in row["name"])
    for row in rows:
        error = row["predicted_factor"] / row["measured_factor"] - 1
        assert abs(error) <= FACTOR, row["name"]


@needs_real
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


@needs_real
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
