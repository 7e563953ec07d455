"""A step extrapolated from a few micro-batches equals its full simulation."""

import random
from dataclasses import astuple

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.message_stats import extrapolate_message_stats
from rehearsal.simulator.prediction.results.step_prediction import simulate_job
from rehearsal.simulator.prediction.step import steady_state
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from tests.samples.small_plans import small_plan_sections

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
                "gpus_per_node": 8,
                "network": {"link": link, "nics_per_node": 1},
            },
        }
    )


def random_plan(seed):
    """Return a random valid plan with many micro-batches, usually communication-bound."""
    rng = random.Random(seed)
    while True:
        try:
            return Plan.from_mapping(_random_plan_sections(rng))
        except PlanError:
            continue


def _random_plan_sections(rng):
    pipeline, data = rng.choice([1, 1, 2, 2, 3, 4]), rng.choice([2, 4])
    tensor = rng.choice([1, 1, 2])
    schedule = rng.choice(PERIODIC_SCHEDULES) if pipeline > 1 else "1f1b"
    chunks = SCHEDULES[schedule].num_chunks or 2
    round_size = SCHEDULES[schedule].steady_state(pipeline).period
    sections = small_plan_sections(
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
    parallelism, network = sections["parallelism"], sections["cluster"]["network"]
    parallelism["zero"] = rng.choice([0, 1, 2, 2, 3, 3])
    if parallelism["zero"] and rng.random() < 0.7:
        parallelism["shard"] = 2
    if parallelism["zero"] > 1 and rng.random() < 0.6:
        parallelism["reduce_each"] = True
    if pipeline > 1 and rng.random() < 0.5:
        parallelism["overlap_sends"] = True
    if rng.random() < 0.2:
        sections["training"]["cuda_graph"] = True
    network["link"] = rng.choice(["ethernet-10", "roce-100", "infiniband-hdr"])
    if rng.random() < 0.25:
        network["topology"] = rng.choice(["star", "ring"])
    return sections


def assert_same_prediction(extrapolated, full):
    time = full.step_time_s
    tolerance = {"rel": RTOL, "abs": RTOL * time}
    assert extrapolated.step_time_s == pytest.approx(time, **tolerance)
    assert astuple(extrapolated.breakdown) == pytest.approx(astuple(full.breakdown), **tolerance)
    assert extrapolated.ledger == full.ledger
    assert extrapolated.memory == full.memory
    assert exposed_time_by_message_kind(extrapolated) == pytest.approx(
        exposed_time_by_message_kind(full), **tolerance
    )


def exposed_time_by_message_kind(result):
    message_stats, slowdown_time = extrapolate_message_stats(result.known_from)
    return {row.kind: row.exposed_s for row in message_stats} | {"slowed": slowdown_time}


@pytest.mark.parametrize("engine", ENGINES)
def test_hsdp_on_a_slow_link_waits_for_the_all_reduce_of_every_micro_batch(engine):
    result = simulate(make_hsdp_plan(8), engine=engine)
    profile = result.job.profile
    at_line_rate = result.step_time_s * profile.links["rdma"].efficiency / profile.network_slowdown
    assert at_line_rate == pytest.approx(36.3, rel=0.03)
    assert sum(exposed_time_by_message_kind(result).values()) < result.step_time_s
    assert_same_prediction(
        result, simulate_job(build_job(freeze_plan(make_hsdp_plan(8))), engine, 0)
    )


def test_hsdp_step_takes_at_least_the_nic_transfer_time_of_its_gradients():
    # A ring all-reduce over 8 nodes sends 2 * 7/8 of the fp32 gradients.
    wire_time = 2 * 7 / 8 * 4 * 8.03e9 / (100e9 / 8)
    microbatch_counts = (3, 4, 5, 6, 20, 32)
    step_times = [
        simulate(make_hsdp_plan(count), engine="analytical").step_time_s
        for count in microbatch_counts
    ]
    assert step_times == sorted(step_times)
    assert all(time > wire_time * n for n, time in zip(microbatch_counts, step_times, strict=True))


@pytest.mark.parametrize("seed", range(20))
def test_step_extrapolated_from_few_microbatches_equals_the_full_simulation(seed):
    plan = random_plan(seed)
    for engine in ENGINES:
        full = simulate_job(build_job(freeze_plan(plan)), engine, 0)
        assert_same_prediction(simulate(plan, engine=engine), full)
    # With tensor parallelism, one rank per stage only approximates the overlap slowdown.
    if plan.parallelism.tensor == 1:
        assert_same_prediction(simulate(plan), simulate(plan, is_folded=False))


@pytest.mark.parametrize("engine", ENGINES)
def test_extrapolation_is_exact_near_the_bandwidth_where_all_reduces_start_to_queue(engine):
    """Bisect the NIC's bandwidth toward the point where the backlog starts to grow."""
    low_bandwidth, high_bandwidth, outcomes = 1e10, 2e11, set()
    for _ in range(8):
        bandwidth = (low_bandwidth * high_bandwidth) ** 0.5
        plan = make_hsdp_plan(8).replace({"cluster.network.bandwidth": f"{bandwidth} B/s"})
        result = simulate(plan, engine=engine)
        assert_same_prediction(result, simulate_job(build_job(freeze_plan(plan)), engine, 0))
        is_extrapolated = result.rounds.num_extra_rounds > 0
        low_bandwidth, high_bandwidth = (
            (low_bandwidth, bandwidth) if is_extrapolated else (bandwidth, high_bandwidth)
        )
        outcomes.add(is_extrapolated)
    assert outcomes == {True, False}


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("link", ["ethernet-10", "roce-100"])
def test_extrapolated_step_time_is_exact_when_all_reduces_queue_up(engine, link, monkeypatch):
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
    total = sum(exposed_time_by_message_kind(full).values())
    assert sum(exposed_time_by_message_kind(extrapolated).values()) == pytest.approx(
        total, **tolerance
    )


def test_step_with_4096_microbatches_and_queued_all_reduces_is_mostly_extrapolated():
    assert simulate(make_hsdp_plan(4096)).rounds.num_extra_rounds > 4000
