"""Current predictions still match the committed runs on emulated networks.

The bounds are the study's goals: 8 % median and 15 % p90 error, 12 % median with real kernels, and
10 % on the slowdown of a bad ring order.
"""

import json
import tomllib
from dataclasses import replace
from statistics import median

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.scoring.error_statistics import summarize
from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.units import parse_quantity
from tools.data_folders import RESULTS_DIR
from tools.fitting.links import load_link_problem
from tools.studies import ring_orders, sleep_kernel_plans
from tools.studies.real_kernel_plans import build_plan
from tools.studies.study_records import SampledPlan

MAX_MEDIAN_ERROR, MAX_P90_ERROR, MAX_SLOWDOWN_ERROR = 0.08, 0.15, 0.10
MAX_MEDIAN_ERROR_REAL_KERNELS = 0.12


def read_results(name):
    return tomllib.loads((RESULTS_DIR / f"{name}.toml").read_text("utf-8"))


@pytest.fixture(scope="module")
def rows_with_predictions():
    """The study's stored rows, each paired with its current prediction."""
    return [
        (row, sleep_kernel_plans.predict_row(SampledPlan(row["name"], "", json.loads(row["plan"]))))
        for row in read_results("emulated-plans")["row"]
    ]


def test_current_step_time_predictions_equal_those_stored_with_the_emulated_runs(
    rows_with_predictions,
):
    for row, current in rows_with_predictions:
        # The file stores five decimals.
        assert current.predicted_time == pytest.approx(row["predicted_s"], abs=6e-6), row["name"]


def test_step_time_error_on_emulated_networks_is_within_8_percent_median_15_p90(
    rows_with_predictions,
):
    errors = summarize(
        [
            (row["name"], current.predicted_time / row["measured_s"] - 1)
            for row, current in rows_with_predictions
        ]
    )
    assert errors.rows >= 40
    assert errors.median <= MAX_MEDIAN_ERROR
    assert errors.p90 <= MAX_P90_ERROR


@pytest.mark.parametrize(
    ("baseline_key", "min_fraction"), [("unshared_s", 1 / 3), ("alone_s", 0.3)]
)
def test_ignoring_contention_underestimates_step_time(
    rows_with_predictions, baseline_key, min_fraction
):
    """`unshared_s` assumes a full mesh; `alone_s` runs each op without contention."""
    is_underestimated = [
        row["measured_s"] > 1.05 * current.extra_predictions[baseline_key]
        for row, current in rows_with_predictions
    ]
    assert sum(is_underestimated) >= min_fraction * len(is_underestimated)


@pytest.mark.parametrize(
    "kind", ["ring", "wheel", "star", "random", "tree", "halving-doubling", "parameter-server"]
)
def test_median_step_time_error_is_within_8_percent_per_topology_and_algorithm(
    rows_with_predictions, kind
):
    errors = [
        abs(current.predicted_time / row["measured_s"] - 1)
        for row, current in rows_with_predictions
        if f'"{kind}"' in row["plan"]
    ]
    assert median(errors) <= MAX_MEDIAN_ERROR


def test_predicted_bytes_match_measured_bytes(rows_with_predictions):
    for row, current in rows_with_predictions:
        predicted_bytes = current.extra_predictions["sent_bytes"]
        # Chunks are rounded to 4-byte elements.
        assert row["measured_bytes"] == pytest.approx(predicted_bytes, rel=1e-5)


def test_link_constants_are_fitted_on_two_hosts_only():
    problem = load_link_problem("gloo-emulated")
    assert {plan.cluster.nodes for plan in problem.plans} == {2}


def test_bad_ring_order_slowdown_matches_measurement():
    rows = {row["name"]: row for row in read_results("ring-orders")["row"]}
    for case in ring_orders.CASES:
        good_time, bad_time = (
            simulate_timeline(case.build_job(order), "event").step_time
            for order in ("auto", case.bad_order)
        )
        measured = rows[case.name]["measured_factor"]
        assert bad_time / good_time == pytest.approx(measured, rel=MAX_SLOWDOWN_ERROR), case.name


def test_real_kernel_step_times_match_stored_predictions_and_are_within_12_percent():
    errors = []
    for row in read_results("emulated-real-plans")["row"]:
        step_time = simulate(build_plan(json.loads(row["plan"]))).step_time_s
        assert step_time == pytest.approx(row["predicted_s"], abs=6e-6), row["name"]
        assert row["ledger_equal"], row["name"]
        errors.append((row["name"], step_time / row["measured_s"] - 1))
    stats = summarize(errors)
    assert stats.rows >= 40
    assert stats.median <= MAX_MEDIAN_ERROR_REAL_KERNELS


def test_real_kernel_profile_is_not_fitted_to_step_times():
    profile = read_results("emulated-cpu")
    assert "no whole step was fitted" in profile["basis"]
    assert profile["constants"].get("in_step", "1") == "1"
    path = str(RESULTS_DIR / "emulated-cpu.toml")
    link_fit = load_profile(path).links["ethernet-1"]
    constants = read_results("gloo-two-hosts-cores")["link"]
    assert link_fit.core_rate == parse_quantity(constants["core_rate"], "B/s")
    assert link_fit.core_message == parse_quantity(constants["core_message"], "s")
    two_host_fit = load_profile("gloo-emulated").links["ethernet-1"]
    assert replace(link_fit, core_rate=two_host_fit.core_rate, core_message=0.0) == two_host_fit
