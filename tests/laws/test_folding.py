"""Folding never changes an answer: one rank for all that do the same, or each."""

from dataclasses import asdict

import pytest
from hypothesis import given, settings

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.results.metrics import breakdown, ledger
from rehearsal.simulator.prediction.results.of_step import run
from rehearsal.simulator.prediction.step.job import prepare
from tests.laws.small_plans import plan, plans, slowed_profile
from tests.laws.spread_plans import EXPERTS, spread


def assert_folding_changes_nothing(given_plan):
    mesh = given_plan.parallelism
    profile = slowed_profile(given_plan)
    folded = prepare(given_plan, profile=profile)
    unfolded = prepare(given_plan, is_folded=False, profile=profile)
    assert len(unfolded.workload.roles) == given_plan.world_size
    one, other = run(folded, "event"), run(unfolded, "event")
    # Kernels priced together and one by one are summed in another order.
    assert other.step_time == pytest.approx(one.step_time, rel=1e-9)
    parts, expected = asdict(breakdown(other)), asdict(breakdown(one))
    if mesh.overlap_tensor:
        # Where the host is late, a folded pass cannot say whether the message beside
        # its kernels was hidden by them or by the host: only their sum is known.
        for each in (parts, expected):
            each["exposed_communication_s"] += each.pop("host_s")
    for part, seconds in expected.items():
        assert parts[part] == pytest.approx(seconds, abs=1e-9 * one.step_time), part
    assert ledger(unfolded.workload, mesh.degrees) == ledger(folded.workload, mesh.degrees)


@given(plans(max_degree=3, max_microbatches=4))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_folding_changes_nothing(small):
    assert_folding_changes_nothing(small)


@given(plans(max_degree=2, max_microbatches=3))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_folding_changes_little_where_messages_slow_kernels(small):
    # Only so much is known of an op: the share of its kernels, not where they are; and
    # that its host lags, not by how much at each kernel. Of 120 such plans one in ten
    # differs at all, the worst by 0.23 %.
    profile = slowed_profile(small, 0.19)
    one, other = (
        run(prepare(small, profile=profile, is_folded=is_folded), "analytical")
        for is_folded in (True, False)
    )
    assert other.step_time == pytest.approx(one.step_time, rel=0.01)


def test_folding_changes_nothing_over_512_microbatches():
    assert_folding_changes_nothing(plan(tensor=2, pipeline=4, data=2, microbatches=512, per_node=4))


@pytest.mark.parametrize("recompute", ["none", "selective", "full"])
def test_folding_changes_nothing_with_everything_on(recompute):
    everything = {
        "schedule": "interleaved",
        "chunks": 2,
        "sequence": True,
        "overlap": True,
        "recompute": recompute,
    }
    given_plan = plan(tensor=2, pipeline=4, data=2, microbatches=8, per_node=2, **everything)
    assert_folding_changes_nothing(given_plan)


def test_ledgers_are_equal_to_the_last_bit_where_messages_are_no_whole_bytes():
    # 1.2 times the mean rows of an expert rank is no whole number of them, and sums in
    # another order would differ in the last bit.
    given_plan = spread(
        tensor=2,
        context=2,
        data=2,
        expert=4,
        imbalance=1.2,
        experts=EXPERTS,
        schedule="zb-v",
        sequence=True,
        microbatches=4,
        layers=2,
    )
    rows = [
        ledger(prepare(given_plan, is_folded=is_folded).workload, given_plan.parallelism.degrees)
        for is_folded in (True, False)
    ]
    assert any(row.bytes % 1 for row in rows[0])
    assert rows[0] == rows[1]


def test_an_overlapped_tensor_collective_at_the_edge_of_a_pass_keeps_its_order():
    tables = {
        "model": {"name": "gpt2-medium", "layers": 2, "vocabulary": 51200},
        "batch": {"global": 2, "micro": 1},
        "parallelism": {"tensor": 2},
        "training": {"library": "megatron-bridge-performance"},
        "cluster": {"device": "a100", "nodes": 2, "network": {"link": "roce-25"}},
    }
    assert_folding_changes_nothing(Plan.from_mapping(tables))


def test_an_overlapped_tensor_collective_keeps_its_order_on_a_graph():
    tables = {
        "model": {"name": "gpt2-medium", "layers": 2, "vocabulary": 51200},
        "batch": {"global": 2, "micro": 1},
        "parallelism": {"tensor": 2},
        "training": {"library": "megatron-bridge-performance"},
        "cluster": {"device": "a100", "nodes": 2, "network": {"link": "roce-25"}},
    }
    star = Plan.from_mapping(tables, {"cluster.network.topology": "star"})
    profile = slowed_profile(star)
    folded, unfolded = (
        run(prepare(star, profile=profile, is_folded=is_folded), "event").step_time
        for is_folded in (True, False)
    )
    assert folded == pytest.approx(unfolded, rel=1e-9)


def test_extrapolation_counts_the_casts_of_compressed_gradients_in_every_micro_batch():
    tables = {
        "model": {"family": "mlp", "widths": [1536, 3072, 120]},
        "batch": {"global": 2560, "micro": 128},
        "parallelism": {"zero": 2},
        "synchronization": {"compression": "bf16"},
        "cluster": {"device": "a100", "nodes": 2, "network": {"link": "roce-10"}},
    }
    short, whole = (
        simulate(Plan.from_mapping(tables), is_folded=is_folded) for is_folded in (True, False)
    )
    assert short.rounds.rest > 0
    assert short.step_time_s == pytest.approx(whole.step_time_s, rel=1e-9)
