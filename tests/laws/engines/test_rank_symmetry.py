"""Simulating one rank per stage gives the same result as simulating every rank."""

from dataclasses import asdict

import pytest
from hypothesis import given, settings

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import (
    build_comm_table,
    compute_breakdown,
)
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import MOE_KEYS, make_cp_ep_plan
from tests.samples.small_plans import make_small_plan, profile_with_slowdown, random_plans


def assert_one_rank_per_stage_matches_all_ranks(plan):
    parallelism = plan.parallelism
    profile = profile_with_slowdown(plan)
    folded = build_job(freeze_plan(plan, profile))
    unfolded = build_job(freeze_plan(plan, profile), is_folded=False)
    assert len(unfolded.workload.sim_ranks) == plan.world_size
    folded_timeline, unfolded_timeline = (
        simulate_timeline(folded, "event"),
        simulate_timeline(unfolded, "event"),
    )
    # Folded and unfolded kernel times are summed in a different order.
    assert unfolded_timeline.step_time == pytest.approx(folded_timeline.step_time, rel=1e-9)
    actual, expected = (
        asdict(compute_breakdown(unfolded_timeline)),
        asdict(compute_breakdown(folded_timeline)),
    )
    if parallelism.overlap_tensor:
        # In a launch-bound folded pass, it is unknown whether kernels or the host hid an overlapped
        # message. Only the sum of both is defined.
        for components in (actual, expected):
            components["exposed_communication_s"] += components.pop("host_s")
    for component, seconds in expected.items():
        assert actual[component] == pytest.approx(seconds, abs=1e-9 * folded_timeline.step_time), (
            component
        )
    assert build_comm_table(unfolded.workload, parallelism.parallel_dims) == build_comm_table(
        folded.workload, parallelism.parallel_dims
    )


@given(random_plans(max_degree=3, max_microbatches=4))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_one_rank_per_stage_gives_the_time_and_bytes_of_simulating_all_ranks(plan):
    assert_one_rank_per_stage_matches_all_ranks(plan)


@given(random_plans(max_degree=2, max_microbatches=3))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_one_rank_per_stage_is_within_1_percent_of_all_ranks_with_overlap_slowdown(plan):
    # A folded op knows its compute fraction and host lag, but not their positions. Of 120 such
    # plans, one in ten differs, by at most 0.23 %.
    profile = profile_with_slowdown(plan, 0.19)
    folded, unfolded = (
        simulate_timeline(build_job(freeze_plan(plan, profile), is_folded=is_folded), "analytical")
        for is_folded in (True, False)
    )
    assert unfolded.step_time == pytest.approx(folded.step_time, rel=0.01)


def test_one_rank_per_stage_matches_all_ranks_over_512_microbatches():
    assert_one_rank_per_stage_matches_all_ranks(
        make_small_plan(tensor=2, pipeline=4, data=2, microbatches=512, per_node=4)
    )


@pytest.mark.parametrize("recompute", ["none", "selective", "full"])
def test_one_rank_per_stage_matches_all_ranks_with_interleaving_sp_and_overlap(recompute):
    features = {
        "schedule": "interleaved",
        "chunks": 2,
        "sequence": True,
        "overlap": True,
        "recompute": recompute,
    }
    plan = make_small_plan(tensor=2, pipeline=4, data=2, microbatches=8, per_node=2, **features)
    assert_one_rank_per_stage_matches_all_ranks(plan)


def test_fractional_message_bytes_sum_identically_with_one_or_all_ranks_per_stage():
    # An imbalance of 1.2 gives fractional sizes, whose sum depends on the order.
    plan = make_cp_ep_plan(
        tensor=2,
        context=2,
        data=2,
        expert=4,
        imbalance=1.2,
        experts=MOE_KEYS,
        schedule="zb-v",
        sequence=True,
        microbatches=4,
        layers=2,
    )
    comm_tables = [
        build_comm_table(
            build_job(freeze_plan(plan), is_folded=is_folded).workload,
            plan.parallelism.parallel_dims,
        )
        for is_folded in (True, False)
    ]
    assert any(row.bytes % 1 for row in comm_tables[0])
    assert comm_tables[0] == comm_tables[1]


def test_one_rank_per_stage_matches_all_ranks_with_overlapped_tp_collectives():
    sections = {
        "model": {"name": "gpt2-medium", "layers": 2, "vocabulary": 51200},
        "batch": {"global": 2, "micro": 1},
        "parallelism": {"tensor": 2},
        "training": {"library": "megatron-bridge-performance"},
        "cluster": {"device": "a100", "nodes": 2, "network": {"link": "roce-25"}},
    }
    assert_one_rank_per_stage_matches_all_ranks(Plan.from_mapping(sections))


def test_one_rank_per_stage_matches_all_ranks_with_tp_overlap_on_a_star_network():
    sections = {
        "model": {"name": "gpt2-medium", "layers": 2, "vocabulary": 51200},
        "batch": {"global": 2, "micro": 1},
        "parallelism": {"tensor": 2},
        "training": {"library": "megatron-bridge-performance"},
        "cluster": {"device": "a100", "nodes": 2, "network": {"link": "roce-25"}},
    }
    star = Plan.from_mapping(sections, {"cluster.network.topology": "star"})
    profile = profile_with_slowdown(star)
    folded, unfolded = (
        simulate_timeline(
            build_job(freeze_plan(star, profile), is_folded=is_folded), "event"
        ).step_time
        for is_folded in (True, False)
    )
    assert folded == pytest.approx(unfolded, rel=1e-9)


def test_extrapolation_counts_gradient_casts_in_every_micro_batch():
    sections = {
        "model": {"family": "mlp", "widths": [1536, 3072, 120]},
        "batch": {"global": 2560, "micro": 128},
        "parallelism": {"zero": 2},
        "synchronization": {"compression": "bf16"},
        "cluster": {"device": "a100", "nodes": 2, "network": {"link": "roce-10"}},
    }
    extrapolated, fully_simulated = (
        simulate(Plan.from_mapping(sections), is_folded=is_folded) for is_folded in (True, False)
    )
    assert extrapolated.rounds.num_extra_rounds > 0
    assert extrapolated.step_time_s == pytest.approx(fully_simulated.step_time_s, rel=1e-9)
