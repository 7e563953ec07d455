"""Whole-run cost: closed forms against sampled failures and published figures."""

import json
from math import inf, sqrt
from statistics import fmean

import pytest

from rehearsal import Plan, compare, scale, search
from rehearsal import simulate as predict
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
from rehearsal.simulator.errors import Infeasible, PlanError
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.training_run.failures import (
    FailureModel,
    optimal_checkpoint_interval,
    repair_wait_fraction,
    simulate_failures,
    wall_time_factor,
)
from rehearsal.simulator.prediction.training_run.run_cost import (
    estimate_run_cost,
    sample_run_duration,
)
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import price_and_carbon
from rehearsal.units import format_duration
from tests.samples.small_plans import make_small_plan

MINUTE, HOUR, DAY = 60.0, 3600.0, 86400.0
LLAMA_PLAN = "plans/llama3-8b-8gpu.toml"


def sampled_wall_time_factor(interval, failure_model, *, num_runs=40, num_failures=100):
    """Return the mean wall time per useful second with sampled failures."""
    training_time = num_failures * failure_model.mtbf
    times = [
        simulate_failures(training_time, interval, failure_model, seed) for seed in range(num_runs)
    ]
    return fmean(times) / training_time


# -- checkpoints and failures ----------------------------------------------------------


@pytest.mark.parametrize("pause", [1.0, 10.0, 30.0])
def test_optimal_interval_matches_youngs_formula_for_short_pauses(pause):
    mtbf = 3.09 * HOUR
    best = optimal_checkpoint_interval(pause, mtbf)
    assert best == pytest.approx(sqrt(2 * pause * mtbf), rel=0.05)
    # And nothing near it is better.
    failure_model = FailureModel(job_mtbf=mtbf, checkpoint_pause=pause)
    grid = [best * (0.5 + percent / 100) for percent in range(100)]
    assert min(
        grid, key=lambda interval: wall_time_factor(interval, failure_model)
    ) == pytest.approx(best, rel=0.05)


@pytest.mark.parametrize(
    ("pause", "minutes", "overhead_percent"), [(60, 19.3, 10.4), (10, 7.9, 4.2)]
)
def test_checkpoint_overhead_at_llama_3_failure_rate(pause, minutes, overhead_percent):
    """At 3.09 h between failures: d / T + T / 2M, with Young's T."""
    failure_model = FailureModel(job_mtbf=3.09 * HOUR, checkpoint_pause=float(pause))
    interval = optimal_checkpoint_interval(failure_model.checkpoint_pause, failure_model.mtbf)
    assert interval / MINUTE == pytest.approx(minutes, rel=0.05)
    assert 100 * (wall_time_factor(interval, failure_model) - 1) == pytest.approx(
        overhead_percent, rel=0.1
    )


@pytest.mark.parametrize("interval_factor", [0.3, 1.0, 3.0])
@pytest.mark.parametrize("restart", [0.0, 900.0])
def test_closed_form_run_time_matches_mean_over_sampled_failures(interval_factor, restart):
    failure_model = FailureModel(
        node_mtbf=5 * HOUR, job_mtbf=20 * HOUR, checkpoint_pause=60.0, restart_time=restart
    )
    interval = interval_factor * optimal_checkpoint_interval(
        failure_model.checkpoint_pause, failure_model.mtbf
    )
    assert sampled_wall_time_factor(interval, failure_model) == pytest.approx(
        wall_time_factor(interval, failure_model), rel=0.01
    )


@pytest.mark.parametrize("spares", [0, 1, 3])
def test_repair_wait_matches_erlang_loss_formula(spares):
    failure_model = FailureModel(
        node_mtbf=20 * HOUR, restart_time=600.0, repair_time=DAY, num_spares=spares
    )
    sampled = sampled_wall_time_factor(60.0, failure_model)
    assert sampled == pytest.approx(wall_time_factor(60.0, failure_model), rel=0.03)
    assert (
        repair_wait_fraction(failure_model)
        > repair_wait_fraction(failure_model._replace(num_spares=spares + 1))
        > 0
    )


def test_without_failures_only_checkpoint_pauses_lengthen_the_run():
    assert optimal_checkpoint_interval(60.0, inf) == inf
    assert wall_time_factor(540.0, FailureModel(checkpoint_pause=60.0)) == pytest.approx(10 / 9)
    assert simulate_failures(5400.0, 540.0, FailureModel(checkpoint_pause=60.0), seed=0) == 6000.0


def test_a_run_with_more_failures_than_are_sampled_is_extrapolated_to_the_closed_form():
    failure_model = FailureModel(job_mtbf=HOUR, checkpoint_pause=30.0, restart_time=5 * MINUTE)
    sampled = sampled_wall_time_factor(10 * MINUTE, failure_model, num_runs=1, num_failures=50_000)
    assert sampled == pytest.approx(wall_time_factor(10 * MINUTE, failure_model), rel=0.02)


@pytest.mark.parametrize(
    ("workers", "chips", "goodput"),
    [
        (1, 150_000, 0.88),
        (1, 1_200_000, 0.58),
        (2, 1_200_000, 0.70),
        (8, 150_000, 0.98),
        (8, 1_200_000, 0.88),
    ],
)
def test_goodput_matches_decoupled_diloco_paper(workers, chips, goodput):
    """One failure per chip and year, 1 s steps, and one restart time for all cases.

    The restart time is fitted to the single-worker case. With several workers, the others continue
    during a restart.

    Source: Douillard et al., Decoupled DiLoCo, arXiv:2604.21428, tables 2 and 11.
    """
    sync = {"scheme": "asynchronous-diloco" if workers > 1 else "all-reduce"}
    sync |= {"workers": workers} if workers > 1 else {}
    plan_data = {
        "model": {"name": "alexnet"},
        "batch": {"global": 64, "micro": 1},
        "synchronization": sync,
        "cluster": {"device": "h100", "nodes": 8, "gpus_per_node": 1},
        "run": {
            "steps": 1e6,
            "node_mtbf": f"{365 * 8 / chips} d",
            "restart": "21 s",
            "checkpoint_pause": "0 s",
            "checkpoint_rate": "1 PB/s",
            "checkpoint_interval": "1 s",
        },
    }
    cost = estimate_run_cost(freeze_plan(Plan.from_mapping(plan_data)), 1.0)
    assert cost.workers == workers
    assert cost.goodput == pytest.approx(goodput, abs=0.04)
    assert cost.mean_time_to_failure_s == pytest.approx(365 * DAY / chips)


def test_llama_3_failure_count_and_goodput_match_paper():
    """16,384 H100 for 54 days: 419 failures, and at least 90 % of the time was used.

    Source: Llama Team, arXiv:2407.21783, section 3.3.4.
    """
    plan_data = {
        "model": {"name": "llama3-405b"},
        "batch": {"global": 2048, "micro": 1},
        "parallelism": {"tensor": 8},
        "cluster": {"device": "h100", "nodes": 2048, "gpus_per_node": 8},
        "run": {"steps": 1},
    }
    step_time = 5.0
    steps = 54 * DAY / step_time
    cost = estimate_run_cost(
        freeze_plan(Plan.from_mapping(plan_data, {"run.steps": steps})), step_time
    )
    assert cost.mean_time_to_failure_s == pytest.approx(3.09 * HOUR, rel=0.01)
    assert cost.failures == pytest.approx(419, rel=0.05)
    assert 0.9 <= cost.goodput < 0.95


# -- money, energy, carbon -------------------------------------------------------------


def test_bloom_energy_and_carbon_match_published_figures():
    """1,082,990 hours of A100 are 433 MWh and 24.7 t, without hosts and cooling.

    Source: Luccioni et al., Estimating the Carbon Footprint of BLOOM, JMLR 24, 2023.
    """
    run_settings = {"steps": 1082990 / 8, "host_power": 0, "cooling": 0, "node_mtbf": "1e9 d"}
    run_settings |= {"carbon_intensity": "57 g", "price": 1.5, "checkpoint_pause": "0 s"}
    bloom = Plan.load("plans/gpt-175b-512gpu.toml").replace({"run": run_settings})
    cost = estimate_run_cost(freeze_plan(bloom.replace(nodes=64)), HOUR / 64)
    assert cost.device_hours == pytest.approx(1082990, rel=1e-3)
    assert cost.energy_j == pytest.approx(433.196e6 * HOUR, rel=1e-3)
    assert cost.carbon_kg == pytest.approx(24.7e3, rel=2e-3)
    assert cost.money == pytest.approx(1.5 * 1082990, rel=1e-3)


def test_steps_samples_tokens_and_epochs_are_equivalent_run_lengths():
    base = Plan.load(LLAMA_PLAN)
    samples = 1000 * base.batch.global_
    lengths = (
        {"run.steps": 1000},
        {"run.samples": samples},
        {"run.tokens": samples * base.build_model().tokens_per_sample},
        {"run.epochs": 2, "run.dataset": samples / 2},
    )
    costs = [estimate_run_cost(freeze_plan(base.replace(length)), 1.0) for length in lengths]
    assert costs == [costs[0]] * 4
    assert costs[0].steps == 1000


def test_spare_nodes_cost_money_and_save_time():
    run_settings = {"run.steps": 1e6, "run.repair": "2 d", "run.node_mtbf": "20 d"}
    base = Plan.load("plans/gpt-175b-512gpu.toml").replace(run_settings)
    no_spares, with_spares = (
        estimate_run_cost(freeze_plan(base.replace(spares=num_spares)), 1.0)
        for num_spares in (0, 12)
    )
    assert with_spares.time_s < no_spares.time_s
    assert with_spares.device_hours / with_spares.time_s == pytest.approx(
        (64 + 12) / 64 * no_spares.device_hours / no_spares.time_s
    )


def test_asynchronous_checkpoints_are_more_frequent_and_raise_goodput():
    base = Plan.load(LLAMA_PLAN).replace({"run.steps": 1e6, "run.node_mtbf": "1 d"})
    blocking, asynchronous = (
        estimate_run_cost(freeze_plan(base), 1.0),
        estimate_run_cost(freeze_plan(base.replace(checkpoint_pause="1 s")), 1.0),
    )
    # Parameters in bf16, and an fp32 copy with two states of Adam.
    assert blocking.checkpoint_bytes == 14 * base.build_model().parameters
    assert asynchronous.checkpoint_steps < blocking.checkpoint_steps
    assert asynchronous.goodput > blocking.goodput


def test_prices_and_carbon_intensities_have_a_date_and_a_citation():
    for name in ("h100-sxm5-80gb", "a100-sxm4-80gb"):
        rate = price_and_carbon.hourly_price(load_device(name).name)
        assert rate
        assert rate.value > 0
        assert rate.date.startswith("202")
        assert "https://" in rate.source
    assert price_and_carbon.hourly_price("k20") is None
    for region in price_and_carbon.region_names():
        assert 0.01 < price_and_carbon.carbon_intensity(region).value < 1
        assert price_and_carbon.carbon_intensity(region).date.startswith("202")


def test_report_asks_for_price_and_power_if_device_has_none(simulate):
    arguments = ("plans/alexnet-k20.toml", "--set", "run.epochs=90")
    code, stdout, _ = simulate(*arguments, "--set", "run.dataset=1281167", "--explain")
    assert code == 0
    assert "set run.price" in stdout
    assert "set run.power" in stdout


# -- reports and the CLI ---------------------------------------------------------------


def test_run_section_does_not_change_step_prediction():
    base = make_small_plan()
    before = predict(base, engine="analytical").to_json()
    after = predict(base.replace({"run.steps": 10}), engine="analytical").to_json()
    assert "cost" not in before
    assert after.pop("cost")["steps"] == 10
    for report in (before, after):
        report.pop("provenance")
    assert after == before


def test_cli_reports_run_steps_and_cost(simulate):
    code, stdout, _ = simulate(LLAMA_PLAN, "--set", "run.tokens=300e9", "--json")
    cost = json.loads(stdout)["cost"]
    assert code == 0
    assert cost["steps"] == 4_577_637
    assert cost["money"] == pytest.approx(cost["price"] * cost["device_hours"])
    code, stdout, _ = simulate(LLAMA_PLAN, "--set", "run.tokens=300e9")
    assert f"for {cost['steps']:,} steps" in stdout


def test_monte_carlo_run_times_vary_with_seed_around_expected_time(simulate):
    changes = ("--set", "run.steps=1e6", "--set", "run.node_mtbf=1 d")
    report = json.loads(simulate(LLAMA_PLAN, *changes, "--replicas", "50", "--json")[1])
    time_percentiles = report["replicas"]["run_time_s"]
    assert time_percentiles["p5"] < time_percentiles["median"] < time_percentiles["p95"]
    assert time_percentiles["median"] == pytest.approx(report["cost"]["time_s"], rel=0.05)
    cost_percentiles = report["replicas"]["run_money"]
    assert cost_percentiles["p95"] / cost_percentiles["p5"] == pytest.approx(
        time_percentiles["p95"] / time_percentiles["p5"]
    )
    base = Plan.load(LLAMA_PLAN, changes[1::2])
    sampled_duration = sample_run_duration(freeze_plan(base), report["step_time_s"], seed=0)
    assert sampled_duration == sample_run_duration(freeze_plan(base), report["step_time_s"], seed=0)
    assert sampled_duration != sample_run_duration(freeze_plan(base), report["step_time_s"], seed=1)


def test_sampled_run_time_of_independent_workers_matches_closed_form():
    base = Plan.load("plans/easgd-facebook-128gpu.toml")
    lengths = {"run.steps": 1e6, "run.node_mtbf": "2 d"}
    asynchronous = base.replace(lengths)
    synchronous = base.replace({**lengths, "synchronization": None})
    asynchronous_cost, synchronous_cost = (
        estimate_run_cost(freeze_plan(asynchronous), 1.0),
        estimate_run_cost(freeze_plan(synchronous), 1.0),
    )
    assert asynchronous_cost.workers > 1 == synchronous_cost.workers
    assert asynchronous_cost.goodput > synchronous_cost.goodput
    assert sample_run_duration(freeze_plan(asynchronous), 1.0, seed=0) == pytest.approx(
        asynchronous_cost.time_s, rel=0.01
    )


def test_trials_of_deterministic_asynchronous_plan_are_identical(simulate):
    command = ("plans/easgd-facebook-128gpu.toml", "--replicas", "2", "--json")
    report = json.loads(simulate(*command)[1])
    times = list(report["replicas"]["step_time_s"].values())
    assert times == pytest.approx([report["step_time_s"]] * 3, rel=1e-9)


@pytest.mark.parametrize("key", ["restart", "repair", "checkpoint_interval"])
def test_absurdly_long_restart_repair_or_checkpoint_interval_is_infeasible(key):
    base = Plan.load(LLAMA_PLAN).replace({"run.steps": 1e15, f"run.{key}": "1e300 d"})
    with pytest.raises(Infeasible, match="never ends"):
        estimate_run_cost(freeze_plan(base), 1.0)


def test_a_run_that_never_ends_is_infeasible(simulate):
    changes = ("--set", "run.steps=10", "--set", "run.node_mtbf=1 s")
    code, _, stderr = simulate(LLAMA_PLAN, *changes)
    assert code == Infeasible.exit_code
    assert "never ends" in stderr


WAITING_JOB = {
    "model": {"name": "llama3-8b", "sequence_length": 4096},
    "batch": {"global": 16, "micro": 1},
    "parallelism": {"zero": 3},
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
    "run": {"tokens": 1e9},
}


def test_a_gpu_draws_less_power_while_it_waits():
    plan = Plan.from_mapping(WAITING_JOB)
    slow_plan = plan.replace(link="ethernet-1")
    fast, slow = predict(plan).cost, predict(slow_plan).cost
    assert 550 < fast.power_w < 700
    assert slow.power_w == pytest.approx(152, rel=0.1)  # an H100 that waits in an all-gather
    assert fast.energy_j < slow.energy_j < 0.3 * fast.energy_j * slow.time_s / fast.time_s
    assert predict(slow_plan.replace({"run.power": "500 W"})).cost.power_w == 500


def test_sweeps_comparisons_and_searches_give_the_reports_energy():
    plan = Plan.from_mapping(WAITING_JOB).replace(link="ethernet-10")
    energy = pytest.approx(predict(plan).cost.energy_j, rel=0.01)
    assert scale(plan, {"nodes": [2]}).rows[0]["energy_j"] == energy
    assert compare(plan, plan.replace(nodes=1)).costs[0].energy_j == energy
    result = search(plan.replace({"model.name": "gpt2-xl", "model.sequence_length": 1024}))
    assert result.cost.energy_j == pytest.approx(predict(result.best).cost.energy_j, rel=0.01)


def test_compare_and_search_report_run_cost():
    base = make_small_plan(data=2).replace({"run.steps": 1e6, "run.price": 2.0})
    comparison = compare(base, base.replace({"run.price": 4.0}), "analytical")
    (price,) = comparison.differences
    assert not price.affects_step
    assert comparison.costs
    assert comparison.costs[1].money == 2 * comparison.costs[0].money
    assert price.run.money == comparison.costs[0].money
    assert "duration" in comparison.text()
    pinned_keys = [
        key for key in LAYOUT_KEYS.values() if key not in {"batch.micro", LAYOUT_KEYS["data"]}
    ]
    cheapest = search(base, "money", keep=pinned_keys)
    assert cheapest.ranked
    money = [
        estimate_run_cost(freeze_plan(point.plan), point.measures.step_time_s).money
        for point in cheapest.ranked
    ]
    assert money == sorted(money)
    assert f"at ${money[0]:.2f} (likely" in cheapest.answer
    assert cheapest.to_json()["cost"]["money"] == money[0]


def test_per_setting_contributions_in_compare_sum_to_run_cost_change():
    base = make_small_plan(data=2).replace({"run.steps": 1e6, "run.price": 2.0})
    run_settings = {"run.price": 3.0, "run.node_mtbf": "5 d", "run.power": "300 W"}
    comparison = compare(
        base, base.replace({**run_settings, "parallelism.recompute": "full"}), "analytical"
    )
    before, after = comparison.costs
    contributions = [difference.run for difference in comparison.differences]
    assert len(contributions) == 4
    assert sum(contribution.money for contribution in contributions) == pytest.approx(
        after.money - before.money
    )
    assert sum(contribution.time_s for contribution in contributions) == pytest.approx(
        after.time_s - before.time_s
    )
    differences = comparison.to_json()["differences"]
    assert sum("run.price" in row["keys"] for row in differences) == 1


def test_search_respects_limits_on_run_duration_and_cost():
    run_settings = {"run.steps": 1e6, "run.price": 2.0, "run.power": "300 W"}
    base = make_small_plan(data=2).replace(run_settings)
    keep = [key for key in LAYOUT_KEYS.values() if key not in {"batch.micro", LAYOUT_KEYS["data"]}]
    best = search(base, "days", keep=keep).ranked[0]
    cost = estimate_run_cost(freeze_plan(best.plan), best.measures.step_time_s)
    limits = {"days": 1.01 * cost.time_s / DAY, "money": 2 * cost.money}
    feasible = search(base, "energy", keep=keep, within=limits)
    assert feasible.best == best.plan.replace({"expect": None})
    assert feasible.to_json()["within"]["money"] == limits["money"]
    infeasible = search(base, keep=keep, within={"money": cost.money / 2})
    assert infeasible.best is None
    assert f"the closest takes {format_duration(cost.time_s)}" in infeasible.answer


@pytest.mark.parametrize(
    ("within", "message"),
    [
        ({"time": 3}, "allowed: days, cost, money, energy"),
        ({"money": "5 B"}, "such as 250000"),
        ({"days": 0}, "such as 30"),
        ({"energy": 5}, "such as 500 MWh"),
    ],
)
def test_invalid_duration_cost_or_energy_limits_are_rejected(within, message):
    with pytest.raises(PlanError, match=message):
        search(make_small_plan().replace({"run.steps": 10, "run.price": 2.0}), within=within)


def test_cost_search_requires_run_length_and_price():
    with pytest.raises(PlanError, match="length of the run"):
        search(make_small_plan(), "money")
    with pytest.raises(PlanError, match=r"run\.price"):
        search(Plan.load("plans/alexnet-k20.toml").replace(steps=10), "money")
