"""Node-limited MoE dispatch: byte counts, engine agreement and time saved.

A token is first sent to at most N groups of g neighbouring expert ranks, and then forwarded inside
each group to its top-k experts.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.kernel_work import ExpertShardSpec, ShardSpec
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.expert_parallel import (
    token_exchange_backward,
    token_exchange_forward,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Message
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    HIDDEN,
    MOE_KEYS,
    SEQ_LEN,
    comm_totals,
    make_cp_ep_plan,
)

MICRO_BATCH, MICROBATCHES, LAYERS, TOP_K = 3, 5, 4, MOE_KEYS["top_k"]


def node_limited_plan(group_size, max_nodes=None, **options):
    """Return an MoE plan with hierarchical dispatch."""
    sizes = {
        "micro": MICRO_BATCH,
        "microbatches": MICROBATCHES,
        "layers": LAYERS,
        "experts": MOE_KEYS,
    }
    base = make_cp_ep_plan(**(sizes | options))
    dispatch_keys = {"expert_neighbours": group_size}
    dispatch_keys |= {"expert_nodes": max_nodes} if max_nodes else {}
    parallelism = base.parallelism.model_copy(update=dispatch_keys)
    return base.model_copy(update={"parallelism": parallelism})


@pytest.mark.parametrize(
    ("group_size", "max_nodes", "copies"),
    # The second of 8 experts is in the first one's node with probability (g - 1) / 7.
    [(2, None, 2 - 1 / 7), (4, None, 2 - 3 / 7), (2, 1, 1)],
)
def test_token_crosses_network_once_per_target_node(group_size, max_nodes, copies):
    """A block has four all-to-alls: dispatch and combine, forward and backward.

    Between nodes, each of the g groups of ranks with the same local index sends N ≤ k copies of its
    tokens. Of the k copies for GPUs, only those for the token's own node need a second message.
    """
    totals_by_collective = comm_totals(node_limited_plan(group_size, max_nodes, data=8, expert=8))
    calls = 4 * LAYERS * MICROBATCHES
    token_bytes = DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * HIDDEN
    inter_node_calls = calls * group_size
    assert totals_by_collective["all-to-all", "expert-across"] == (
        pytest.approx(inter_node_calls * copies * token_bytes),
        inter_node_calls,
    )
    intra_node_calls = calls * (8 // group_size)
    assert totals_by_collective["all-to-all", "expert-inside"] == (
        pytest.approx(intra_node_calls * TOP_K * token_bytes * group_size / 8),
        intra_node_calls,
    )
    assert ("all-to-all", "expert") not in totals_by_collective


def test_single_node_has_no_inter_node_all_to_all():
    totals_by_collective = comm_totals(node_limited_plan(4, data=4, expert=4))
    assert ("all-to-all", "expert-across") not in totals_by_collective
    assert totals_by_collective["all-to-all", "expert-inside"][1] == 4 * LAYERS * MICROBATCHES


def test_fp8_dispatch_is_combined_in_compute_precision_on_reverse_path():
    """Only messages to the experts use fp8: 1 + 4 / 128 B per element instead of 2."""
    model = node_limited_plan(2, 1).build_model()
    dispatch, combine = (
        next(op for op in model.layers[1].operators if op.name == name)
        for name in ("dispatch", "combine")
    )
    shard = ShardSpec(
        1,
        experts=ExpertShardSpec(
            8, dispatch_group_size=2, max_groups_per_token=1, dispatch_dtype_bytes=1 + 4 / 128
        ),
    )
    token_bytes = 2 * SEQ_LEN * HIDDEN
    dispatch_messages = [("expert-across", token_bytes), ("expert-inside", TOP_K * token_bytes)]
    fp8_messages = [(axis, size * (1 + 4 / 128) / 2) for axis, size in dispatch_messages]

    def messages(items):
        return [(item.axis, item.num_bytes) for item in items if isinstance(item, Message)]

    assert messages(token_exchange_forward(dispatch, shard)) == fp8_messages
    assert messages(token_exchange_forward(combine, shard)) == dispatch_messages[::-1]
    assert messages(token_exchange_backward(combine, shard)) == fp8_messages
    assert messages(token_exchange_backward(dispatch, shard)) == dispatch_messages[::-1]


@given(
    group_size=st.sampled_from([2, 4]),
    max_nodes=st.sampled_from([None, 1, 2]),
    pipeline=st.integers(1, 2),
    recompute=st.sampled_from(["none", "full"]),
    per_node=st.sampled_from([4, 8]),
)
@settings(derandomize=True, deadline=None, max_examples=10)
def test_analytical_and_event_engines_give_same_step_time_with_node_limited_dispatch(
    group_size, max_nodes, pipeline, recompute, per_node
):
    plan = node_limited_plan(
        group_size,
        max_nodes,
        data=8,
        expert=8,
        micro=1,
        microbatches=2,
        layers=2,
        pipeline=pipeline,
        recompute=recompute,
        per_node=per_node,
    )
    for is_folded in (True, False):
        job = build_job(freeze_plan(plan), is_folded=is_folded)
        analytical_time, event_time = (
            simulate_timeline(job, "analytical").step_time,
            simulate_timeline(job, "event").step_time,
        )
        assert analytical_time == pytest.approx(event_time, rel=1e-9)


def test_node_limited_dispatch_is_faster_than_flat_all_to_all_on_slow_network():
    options = {"data": 8, "expert": 8, "per_node": 4, "hidden": 2048, "length": 512}
    node_limited, flat = node_limited_plan(4, 1, **options), node_limited_plan(1, **options)
    times = [
        simulate_timeline(build_job(freeze_plan(plan)), "event").step_time
        for plan in (node_limited, flat)
    ]
    assert times[0] < times[1]


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [
        ({"expert_neighbours": 3}, "EP size 8 is not divisible .* size 3"),
        ({"expert_nodes": 2}, "requires hierarchical dispatch"),
    ],
)
def test_invalid_dispatch_groups_are_rejected(overrides, problem):
    plan_data = make_cp_ep_plan(experts=MOE_KEYS, data=8, expert=8).model_dump(exclude_unset=True)
    plan_data["parallelism"] |= overrides
    with pytest.raises(PlanError, match=problem):
        Plan.from_mapping(plan_data)
