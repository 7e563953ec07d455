"""A step extrapolated from a few micro-batches equals its full simulation."""

import random
from dataclasses import astuple

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.messages import extrapolate_message_stats
from rehearsal.simulator.prediction.results.step_prediction import simulate_job
from rehearsal.simulator.prediction.step import steady_state
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from tests.laws.small_plans import small_plan_tables

RTOL = 1e-9
ENGINES = ("event", "analytical")
PERIODIC_SCHEDULES = [name for name, spec in SCHEDULES.items() if spec.steady_state]


def make_hsdp_plan(microbatches, link="roce-100"):
    """Llama 3 8B, sharded within each of 8 nodes that have one slow NIC each."""
    return Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 64 * microbatches, "micro": 1},
            "parallelism": {"shard": 8},
            "training": {"library": "torchtitan"},
            "cluster": {
                "device": "h100",
                "nodes": 8,
                "devices_per_node": 8,
                "network": {"link": link, "adapters_per_node": 1},
            },
        }
    )


def random_plan(seed):
    """A valid plan with many micro-batches; most are communication-bound."""
    rng = random.Random(seed)
    while True:
        try:
            return Plan.from_mapping(_random_tables(rng))
        except PlanError:
            continue


def _random_tables(rng):
    pipeline, data = rng.choice([1, 1, 2, 2, 3, 4]), rng.choice([2, 4])
    tensor = rng.choice([1, 1, 2])
    schedule = rng.choice(PERIODIC_SCHEDULES) if pipeline > 1 else "1f1b"
    chunks = SCHEDULES[schedule].num_chunks or 2
    round_size, _ = SCHEDULES[schedule].steady_state(pipeline)
    tables = small_plan_tables(
        tensor=tensor,
        pipeline=pipeline,
        data=data,
        schedule=schedule,
        chunks=chunks if schedule == "interleaved" else 1,
        microbatches=round_size * rng.randint(6 * pipeline // round_size + 2, 36),
        micro=rng.choice([1, 4]),
        layers=pipeline * chunks * rng.randint(1, 3),
        hidden=rng.choice([256, 1024, 4096]),
        length=rng.choice([128, 2048]),
        vocabulary=rng.choice([128, 32768]),
        overlap=rng.random() < 0.8,
        bucket=rng.choice(["2 MB", "1 GB"]),
        per_node=tensor * rng.choice([1, 2]),
    )
    parallelism, network = tables["parallelism"], tables["cluster"]["network"]
    parallelism["zero"] = rng.choice([0, 1, 2, 2, 3, 3])
    if parallelism["zero"] and rng.random() < 0.7:
        parallelism["shard"] = 2
    if parallelism["zero"] > 1 and rng.random() < 0.6:
        parallelism["reduce_each"] = True
    if pipeline > 1 and rng.random() < 0.5:
        parallelism["overlap_sends"] = True
    if rng.random() < 0.2:
        tables["training"]["cuda_graph"] = True
    network["link"] = rng.choice(["ethernet-10", "roce-100", "infiniband-hdr"])
    if rng.random() < 0.25:
        network["topology"] = rng.choice(["star", "ring"])
    return tables


def assert_same_prediction(extrapolated, full):
    time = full.step_time_s
    tolerance = {"rel": RTOL, "abs": RTOL * time}
    assert extrapolated.step_time_s == pytest.approx(time, **tolerance)
    assert astuple(extrapolated.breakdown) == pytest.approx(astuple(full.breakdown), **tolerance)
    assert extrapolated.ledger == full.ledger
    assert extrapolated.memory == full.memory
    assert exposed_by_kind(extrapolated) == pytest.approx(exposed_by_kind(full), **tolerance)


def exposed_by_kind(result):
    rows, slowdown_time = extrapolate_message_stats(result.known_from)
    return {row.kind: row.exposed_s for row in rows} | {"slowed": slowdown_time}


@pytest.mark.parametrize("engine", ENGINES)
def test_hsdp_on_a_slow_link_waits_for_the_all_reduce_of_every_micro_batch(engine):
    result = simulate(make_hsdp_plan(8), engine=engine)
    at_line_rate = result.step_time_s / result.job.profile.network_slowdown
    assert at_line_rate == pytest.approx(37, rel=0.03)
    assert sum(exposed_by_kind(result).values()) < result.step_time_s
    assert_same_prediction(
        result, simulate_job(build_job(freeze_plan(make_hsdp_plan(8))), engine, 0)
    )


def test_no_hsdp_step_is_shorter_than_its_bytes_take_on_the_nic():
    # A ring all-reduce over 8 nodes sends 2 * 7/8 of the fp32 gradients.
    wire_time = 2 * 7 / 8 * 4 * 8.03e9 / (100e9 / 8)
    counts = (3, 4, 5, 6, 20, 32)
    times = [simulate(make_hsdp_plan(count), engine="analytical").step_time_s for count in counts]
    assert times == sorted(times)
    assert all(time > wire_time * n for n, time in zip(counts, times, strict=True))


@pytest.mark.parametrize("seed", range(20))
def test_extrapolation_equals_the_full_simulation(seed):
    plan = random_plan(seed)
    for engine in ENGINES:
        full = simulate_job(build_job(freeze_plan(plan)), engine, 0)
        assert_same_prediction(simulate(plan, engine=engine), full)
    # With tensor parallelism, folding ranks approximates the slowdown from overlap;
    # test_folding.py bounds that.
    if plan.parallelism.tensor == 1:
        assert_same_prediction(simulate(plan), simulate(plan, is_folded=False))


@pytest.mark.parametrize("engine", ENGINES)
def test_extrapolation_is_exact_where_a_stream_just_keeps_up(engine):
    """Bisect the NIC's bandwidth toward the point where the backlog starts to grow."""
    slow, fast, outcomes = 1e10, 2e11, set()
    for _ in range(8):
        middle = (slow * fast) ** 0.5
        plan = make_hsdp_plan(8).replace({"cluster.network.bandwidth": f"{middle} B/s"})
        result = simulate(plan, engine=engine)
        assert_same_prediction(result, simulate_job(build_job(freeze_plan(plan)), engine, 0))
        is_extrapolated = result.rounds.num_extra_rounds > 0
        slow, fast = (slow, middle) if is_extrapolated else (middle, fast)
        outcomes.add(is_extrapolated)
    assert outcomes == {True, False}


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("link", ["ethernet-10", "roce-100"])
def test_a_growing_backlog_is_extrapolated_exactly(engine, link, monkeypatch):
    monkeypatch.setattr(steady_state, "_MAX_BACKLOG_OPS", 0)
    plan = make_hsdp_plan(24, link)
    extrapolated, full = (
        simulate(plan, engine=engine),
        simulate_job(build_job(freeze_plan(plan)), engine, 0),
    )
    assert extrapolated.rounds.tail_per_round > 0
    tolerance = {"abs": RTOL * full.step_time_s}
    assert extrapolated.step_time_s == pytest.approx(full.step_time_s, **tolerance)
    assert astuple(extrapolated.breakdown) == pytest.approx(astuple(full.breakdown), **tolerance)
    assert (extrapolated.ledger, extrapolated.memory) == (full.ledger, full.memory)
    total = sum(exposed_by_kind(full).values())
    assert sum(exposed_by_kind(extrapolated).values()) == pytest.approx(total, **tolerance)


def test_long_step_with_a_backlog_simulates_few_micro_batches():
    assert simulate(make_hsdp_plan(4096)).rounds.num_extra_rounds > 4000
