"""Whole runs: closed forms against a simulation of failures, and published figures."""

import json
import re
from math import inf, sqrt
from pathlib import Path
from statistics import fmean

import pytest

from rehearsal import Plan, compare, search
from rehearsal import simulate as predict
from rehearsal.simulator.analyses.search.layout import KEYS
from rehearsal.simulator.errors import Infeasible, PlanError
from rehearsal.simulator.prediction.budget import run_cost
from rehearsal.simulator.prediction.budget.cost import sampled_run
from rehearsal.simulator.prediction.budget.failures import Risk, best_interval, stretch, waiting
from rehearsal.simulator.prediction.budget.sampled import sampled_time
from rehearsal.topologies import rates
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.units import format_duration
from tests.laws.small_plans import plan

MINUTE, HOUR, DAY = 60.0, 3600.0, 86400.0
LLAMA = "plans/llama3-8b-8gpu.toml"


def mean_stretch(interval, risk, *, runs=40, failures=100):
    """Seconds for each second of training that counts, with failures drawn."""
    training = failures * risk.mean_time
    times = [sampled_time(training, interval, risk, seed) for seed in range(runs)]
    return fmean(times) / training


# -- checkpoints and failures ----------------------------------------------------------


@pytest.mark.parametrize("pause", [1.0, 10.0, 30.0])
def test_best_interval_is_youngs_while_pauses_are_short(pause):
    mean_time = 3.09 * HOUR
    best = best_interval(pause, mean_time)
    assert best == pytest.approx(sqrt(2 * pause * mean_time), rel=0.05)
    # And nothing near it is better.
    risk = Risk(job=mean_time, pause=pause)
    grid = [best * (0.5 + share / 100) for share in range(100)]
    assert min(grid, key=lambda interval: stretch(interval, risk)) == pytest.approx(best, rel=0.05)


@pytest.mark.parametrize(("pause", "minutes", "lost"), [(60, 19.3, 10.4), (10, 7.9, 4.2)])
def test_time_lost_between_failures_of_llama_3(pause, minutes, lost):
    """At 3.09 h between failures: d / T + T / 2M, with Young's T."""
    risk = Risk(job=3.09 * HOUR, pause=float(pause))
    interval = best_interval(risk.pause, risk.mean_time)
    assert interval / MINUTE == pytest.approx(minutes, rel=0.05)
    assert 100 * (stretch(interval, risk) - 1) == pytest.approx(lost, rel=0.1)


@pytest.mark.parametrize("factor", [0.3, 1.0, 3.0])
@pytest.mark.parametrize("restart", [0.0, 900.0])
def test_closed_form_is_the_mean_of_drawn_failures(factor, restart):
    risk = Risk(nodes=5 * HOUR, job=20 * HOUR, pause=60.0, restart=restart)
    interval = factor * best_interval(risk.pause, risk.mean_time)
    assert mean_stretch(interval, risk) == pytest.approx(stretch(interval, risk), rel=0.01)


@pytest.mark.parametrize("spares", [0, 1, 3])
def test_waiting_for_repairs_is_erlangs_loss(spares):
    risk = Risk(nodes=20 * HOUR, restart=600.0, repair=DAY, spares=spares)
    found = mean_stretch(60.0, risk)
    assert found == pytest.approx(stretch(60.0, risk), rel=0.03)
    assert waiting(risk) > waiting(risk._replace(spares=spares + 1)) > 0


def test_without_failures_only_pauses_count():
    assert best_interval(60.0, inf) == inf
    assert stretch(540.0, Risk(pause=60.0)) == pytest.approx(10 / 9)
    assert sampled_time(5400.0, 540.0, Risk(pause=60.0), seed=0) == 6000.0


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
def test_goodput_of_chips_that_fail(workers, chips, goodput):
    """A failure a chip and year, steps of a second, one time to start again for all.

    That of one worker, data parallel, sets it; others go on while one starts again.

    Source: Douillard et al., Decoupled DiLoCo, arXiv:2604.21428, tables 2 and 11.
    """
    keys = {"scheme": "asynchronous-diloco" if workers > 1 else "all-reduce"}
    keys |= {"workers": workers} if workers > 1 else {}
    tables = {
        "model": {"name": "alexnet"},
        "batch": {"global": 64, "micro": 1},
        "synchronization": keys,
        "cluster": {"device": "h100", "nodes": 8, "devices_per_node": 1},
        "run": {
            "steps": 1e6,
            "node_mtbf": f"{365 * 8 / chips} d",
            "restart": "21 s",
            "checkpoint_pause": "0 s",
            "checkpoint_rate": "1 PB/s",
            "checkpoint_interval": "1 s",
        },
    }
    cost = run_cost(Plan.from_mapping(tables), 1.0)
    assert cost.workers == workers
    assert cost.goodput == pytest.approx(goodput, abs=0.04)
    assert cost.mean_time_to_failure_s == pytest.approx(365 * DAY / chips)


def test_goodput_of_llama_3():
    """16,384 H100 for 54 days: 419 failures, and at least 90 % of the time was used.

    Source: Llama Team, arXiv:2407.21783, section 3.3.4.
    """
    tables = {
        "model": {"name": "llama3-405b"},
        "batch": {"global": 2048, "micro": 1},
        "parallelism": {"tensor": 8},
        "cluster": {"device": "h100", "nodes": 2048, "devices_per_node": 8},
        "run": {"steps": 1},
    }
    step_time = 5.0
    steps = 54 * DAY / step_time
    cost = run_cost(Plan.from_mapping(tables, {"run.steps": steps}), step_time)
    assert cost.mean_time_to_failure_s == pytest.approx(3.09 * HOUR, rel=0.01)
    assert cost.failures == pytest.approx(419, rel=0.05)
    assert 0.9 <= cost.goodput < 0.95


# -- money, energy, carbon -------------------------------------------------------------


def test_energy_and_carbon_of_bloom():
    """1,082,990 hours of A100 are 433 MWh and 24.7 t, without hosts and cooling.

    Source: Luccioni et al., Estimating the Carbon Footprint of BLOOM, JMLR 24, 2023.
    """
    run = {"steps": 1082990 / 8, "host_power": 0, "cooling": 0, "node_mtbf": "1e9 d"}
    run |= {"carbon_intensity": "57 g", "price": 1.5, "checkpoint_pause": "0 s"}
    bloom = Plan.load("plans/gpt-175b-512gpu.toml").replace({"run": run})
    cost = run_cost(bloom.replace(nodes=64), HOUR / 64)
    assert cost.device_hours == pytest.approx(1082990, rel=1e-3)
    assert cost.energy_j == pytest.approx(433.196e6 * HOUR, rel=1e-3)
    assert cost.carbon_kg == pytest.approx(24.7e3, rel=2e-3)
    assert cost.money == pytest.approx(1.5 * 1082990, rel=1e-3)


def test_lengths_of_a_run_are_one_another():
    base = Plan.load(LLAMA)
    samples = 1000 * base.batch.global_
    lengths = (
        {"run.steps": 1000},
        {"run.samples": samples},
        {"run.tokens": samples * base.build_model().tokens_per_sample},
        {"run.epochs": 2, "run.dataset": samples / 2},
    )
    costs = [run_cost(base.replace(length), 1.0) for length in lengths]
    assert costs == [costs[0]] * 4
    assert costs[0].steps == 1000


def test_spare_nodes_cost_money_and_save_time():
    run = {"run.steps": 1e6, "run.repair": "2 d", "run.node_mtbf": "20 d"}
    base = Plan.load("plans/gpt-175b-512gpu.toml").replace(run)
    none, some = (run_cost(base.replace(spares=n), 1.0) for n in (0, 12))
    assert some.time_s < none.time_s
    assert some.device_hours / some.time_s == pytest.approx(
        (64 + 12) / 64 * none.device_hours / none.time_s
    )


def test_a_checkpoint_beside_training_pauses_less_and_loses_more():
    base = Plan.load(LLAMA).replace({"run.steps": 1e6, "run.node_mtbf": "1 d"})
    paused, beside = (run_cost(base, 1.0), run_cost(base.replace(checkpoint_pause="1 s"), 1.0))
    # Parameters in bf16, and an fp32 copy with two states of Adam.
    assert paused.checkpoint_bytes == 14 * base.build_model().parameters
    assert beside.checkpoint_steps < paused.checkpoint_steps
    assert beside.goodput > paused.goodput


def test_every_rate_has_a_date_and_a_source():
    for name in ("h100-sxm5-80gb", "a100-sxm4-80gb"):
        rate = rates.price(device(name).name)
        assert rate
        assert rate.value > 0
        assert rate.date.startswith("202")
        assert "https://" in rate.source
    assert rates.price("k20") is None
    for region in rates.region_names():
        assert 0.01 < rates.carbon(region).value < 1
        assert rates.carbon(region).date.startswith("202")


def test_a_device_without_price_or_power_says_so(simulate):
    small = ("plans/alexnet-k20.toml", "--set", "run.epochs=90")
    code, out, _ = simulate(*small, "--set", "run.dataset=1281167")
    assert code == 0
    assert "set run.price" in out
    assert "set run.power" in out


# -- what people see -------------------------------------------------------------------


def test_a_run_changes_nothing_of_its_steps():
    base = plan()
    before = predict(base, engine="analytical").to_json()
    after = predict(base.replace({"run.steps": 10}), engine="analytical").to_json()
    assert "cost" not in before
    assert after.pop("cost")["steps"] == 10
    for answer in (before, after):
        answer.pop("provenance")
    assert after == before


def test_days_dollars_and_energy_are_one_command(simulate):
    code, out, _ = simulate(LLAMA, "--set", "run.tokens=300e9", "--json")
    cost = json.loads(out)["cost"]
    assert code == 0
    assert cost["steps"] == 4_577_637
    assert cost["money"] == pytest.approx(cost["price"] * cost["device_hours"])
    code, out, _ = simulate(LLAMA, "--set", "run.tokens=300e9")
    assert f"full run: {cost['steps']:,} steps in" in out


def test_shown_run_is_that_of_its_command(simulate):
    page = Path("docs/report.md").read_text("utf-8")
    command = re.search(r"`simulate (plans/\S+ --set [^`]*run\.[^`]*)`", page)
    (shown,) = re.findall(r"```text\n(  full run.*?)```", page, re.DOTALL)
    assert command
    assert shown in simulate(*command[1].split())[1]


def test_replicas_draw_failures(simulate):
    changes = ("--set", "run.steps=1e6", "--set", "run.node_mtbf=1 d")
    answer = json.loads(simulate(LLAMA, *changes, "--replicas", "50", "--json")[1])
    spread = answer["replicas"]["run_time_s"]
    assert spread["p5"] < spread["median"] < spread["p95"]
    assert spread["median"] == pytest.approx(answer["cost"]["time_s"], rel=0.05)
    money = answer["replicas"]["run_money"]
    assert money["p95"] / money["p5"] == pytest.approx(spread["p95"] / spread["p5"])
    base = Plan.load(LLAMA, changes[1::2])
    first = sampled_run(base, answer["step_time_s"], seed=0)
    assert first == sampled_run(base, answer["step_time_s"], seed=0)
    assert first != sampled_run(base, answer["step_time_s"], seed=1)


def test_drawn_failures_of_independent_workers_have_the_same_mean():
    base = Plan.load("plans/easgd-facebook-128gpu.toml")
    lengths = {"run.steps": 1e6, "run.node_mtbf": "2 d"}
    free = base.replace(lengths)
    together = base.replace({**lengths, "synchronization": None})
    alone, all_stop = run_cost(free, 1.0), run_cost(together, 1.0)
    assert alone.workers > 1 == all_stop.workers
    assert alone.goodput > all_stop.goodput
    assert sampled_run(free, 1.0, seed=0) == pytest.approx(alone.time_s, rel=0.01)


def test_replicas_of_workers_apart_are_of_the_same_plan(simulate):
    """Nothing is random here, so that all predictions are one."""
    command = ("plans/easgd-facebook-128gpu.toml", "--replicas", "2", "--json")
    answer = json.loads(simulate(*command)[1])
    times = list(answer["replicas"]["step_time_s"].values())
    assert times == pytest.approx([answer["step_time_s"]] * 3, rel=1e-9)


@pytest.mark.parametrize("key", ["restart", "repair", "checkpoint_interval"])
def test_absurd_times_are_an_answer_too(key):
    base = Plan.load(LLAMA).replace({"run.steps": 1e15, f"run.{key}": "1e300 d"})
    with pytest.raises(Infeasible, match="never ends"):
        run_cost(base, 1.0)


def test_a_run_that_never_ends_is_infeasible(simulate):
    changes = ("--set", "run.steps=10", "--set", "run.node_mtbf=1 s")
    code, _, err = simulate(LLAMA, *changes)
    assert code == Infeasible.exit_code
    assert "never ends" in err


def test_comparing_and_searching_know_what_a_run_costs():
    base = plan(data=2).replace({"run.steps": 1e6, "run.price": 2.0})
    found = compare(base, base.replace({"run.price": 4.0}), "analytical")
    (price,) = found.differences
    assert not price.is_of_steps
    assert found.costs
    assert found.costs[1].money == 2 * found.costs[0].money
    assert price.run.money == found.costs[0].money
    assert "run time" in found.text()
    kept = [key for key in KEYS.values() if key not in {"batch.micro", KEYS["data"]}]
    cheapest = search(base, "money", keep=kept)
    assert cheapest.ranked
    money = [run_cost(p.plan, p.measures.step_time_s).money for p in cheapest.ranked]
    assert money == sorted(money)
    assert "The whole run takes" in cheapest.answer
    assert cheapest.to_json()["cost"]["money"] == money[0]


def test_parts_of_a_run_add_up_to_its_change():
    base = plan(data=2).replace({"run.steps": 1e6, "run.price": 2.0})
    run = {"run.price": 3.0, "run.node_mtbf": "5 d", "run.power": "300 W"}
    found = compare(base, base.replace({**run, "parallelism.recompute": "full"}), "analytical")
    before, after = found.costs
    parts = [each.run for each in found.differences]
    assert len(parts) == 4
    assert sum(part.money for part in parts) == pytest.approx(after.money - before.money)
    assert sum(part.time_s for part in parts) == pytest.approx(after.time_s - before.time_s)
    rows = found.to_json()["differences"]
    assert sum("run.price" in row["keys"] for row in rows) == 1


def test_a_search_keeps_the_limits_of_a_run():
    run = {"run.steps": 1e6, "run.price": 2.0, "run.power": "300 W"}
    base = plan(data=2).replace(run)
    keep = [key for key in KEYS.values() if key not in {"batch.micro", KEYS["data"]}]
    best = search(base, "days", keep=keep).ranked[0]
    cost = run_cost(best.plan, best.measures.step_time_s)
    enough = {"days": 1.01 * cost.time_s / DAY, "money": 2 * cost.money}
    found = search(base, "energy", keep=keep, within=enough)
    assert found.best == best.plan.replace({"expect": None})
    assert found.to_json()["within"]["money"] == enough["money"]
    none = search(base, keep=keep, within={"money": cost.money / 2})
    assert none.best is None
    assert f"The closest takes {format_duration(cost.time_s)}" in none.answer


@pytest.mark.parametrize(
    ("within", "said"),
    [
        ({"time": 3}, "allowed: days, money, energy"),
        ({"money": "5 B"}, "such as 250000"),
        ({"days": 0}, "such as 30"),
        ({"energy": 5}, "such as 500 MWh"),
    ],
)
def test_limits_that_are_none(within, said):
    with pytest.raises(PlanError, match=said):
        search(plan().replace({"run.steps": 10, "run.price": 2.0}), within=within)


def test_the_cheapest_run_needs_a_length_and_a_price():
    with pytest.raises(PlanError, match="length of the run"):
        search(plan(), "money")
    with pytest.raises(PlanError, match=r"run\.price"):
        search(Plan.load("plans/alexnet-k20.toml").replace(steps=10), "money")
