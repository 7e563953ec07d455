"""ZeRO shards experts across the ranks that hold them.

The small MoE has d = 4 replicas and EP size e = 2, so two GPUs hold each half of the 8 experts. A
block also has QKV, projection, router and two norms. A collective counts once per process group.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    GRAD_BYTES,
    HEAD_DIM,
    HIDDEN,
    KV_HEADS,
    MOE_KEYS,
    VOCAB,
    comm_totals,
    make_cp_ep_plan,
    random_cp_ep_plans,
)

DP_SIZE, EP_SIZE, LAYERS = 4, 2, 3
EXPERT_PARAMS = MOE_KEYS["experts"] * 3 * HIDDEN * FFN_HIDDEN / EP_SIZE  # per block and GPU
DENSE_PARAMS = (
    HIDDEN * (HIDDEN + 2 * KV_HEADS * HEAD_DIM)
    + HIDDEN * HIDDEN
    + MOE_KEYS["experts"] * HIDDEN
    + 2 * HIDDEN
)
EMBEDDING_PARAMS, HEAD_PARAMS = (
    VOCAB * HIDDEN,
    VOCAB * HIDDEN + HIDDEN,
)  # embedding; last norm and logits


def make_moe_zero_plan(zero, microbatches=1, **changes):
    options = {"data": DP_SIZE, "expert": EP_SIZE, "layers": LAYERS, "overlap": True}
    plan = make_cp_ep_plan(experts=MOE_KEYS, microbatches=microbatches, **options)
    overrides = {f"parallelism.{key}": value for key, value in changes.items()}
    return plan.replace({"parallelism.zero": zero, **overrides})


def test_zero3_all_gathers_experts_in_the_expert_dp_group():
    """Blocks and embedding are gathered twice and the head once, per micro-batch.

    Everything is reduce-scattered once. There are two expert groups, one per half.
    """
    totals = comm_totals(make_moe_zero_plan(3))
    dense_params = 2 * LAYERS * DENSE_PARAMS + 2 * EMBEDDING_PARAMS + HEAD_PARAMS
    assert totals["all-gather", "shard"] == (DTYPE_BYTES * dense_params, 2 * LAYERS + 3)
    expert_params = 2 * LAYERS * EXPERT_PARAMS
    assert totals["all-gather", "expert-data"] == (2 * DTYPE_BYTES * expert_params, 2 * 2 * LAYERS)
    assert totals["reduce-scatter", "shard"][0] == GRAD_BYTES * (
        LAYERS * DENSE_PARAMS + EMBEDDING_PARAMS + HEAD_PARAMS
    )
    scattered = 2 * GRAD_BYTES * LAYERS * EXPERT_PARAMS
    assert totals["reduce-scatter", "expert-data"] == (scattered, 2 * LAYERS)


def test_zero1_reduce_scatters_and_all_gathers_experts_once_per_step():
    totals = comm_totals(make_moe_zero_plan(1, microbatches=3))
    assert totals["reduce-scatter", "expert-data"][0] == 2 * GRAD_BYTES * LAYERS * EXPERT_PARAMS
    assert totals["all-gather", "expert-data"] == (2 * DTYPE_BYTES * LAYERS * EXPERT_PARAMS, 2)
    assert totals["all-gather", "shard"] == (
        DTYPE_BYTES * (LAYERS * DENSE_PARAMS + EMBEDDING_PARAMS + HEAD_PARAMS),
        1,
    )


def test_unreplicated_experts_are_neither_gathered_nor_reduced():
    totals = comm_totals(make_moe_zero_plan(3, expert=4))
    assert {axis for _, axis in totals} == {"shard", "expert"}


def test_expert_optimizer_state_is_sharded_over_fewer_gpus_than_dense_state():
    # Adam's 12 bytes are sharded 4 ways for dense parameters and 2 ways for experts.
    gpu_memory = peak_breakdown_and_rank(build_job(freeze_plan(make_moe_zero_plan(1))))[0]
    dense_params = LAYERS * DENSE_PARAMS + EMBEDDING_PARAMS + HEAD_PARAMS
    assert gpu_memory.optimizer == 12 * (dense_params / DP_SIZE + LAYERS * EXPERT_PARAMS / 2)
    assert gpu_memory.weights == 2 * (dense_params + LAYERS * EXPERT_PARAMS)


@st.composite
def random_sharded_cp_ep_plans(draw):
    """Draw plans that combine context and expert parallelism with ZeRO."""
    return draw(random_cp_ep_plans()).replace({"parallelism.zero": draw(st.integers(1, 3))})


@given(random_sharded_cp_ep_plans())
@settings(derandomize=True, deadline=None, max_examples=40, database=None)
def test_analytical_and_event_engines_give_same_step_time_with_sharded_experts(plan):
    job = build_job(freeze_plan(plan))
    times = [simulate_timeline(job, engine).step_time for engine in ("analytical", "event")]
    assert times[1] == pytest.approx(times[0], rel=1e-9)


@given(random_sharded_cp_ep_plans())
@settings(derandomize=True, deadline=None, max_examples=10, database=None)
def test_simulating_all_ranks_or_only_distinct_ones_gives_same_time_and_bytes(plan):
    folded, unfolded = build_job(freeze_plan(plan)), build_job(freeze_plan(plan), is_folded=False)
    times = [simulate_timeline(job, "event").step_time for job in (folded, unfolded)]
    assert times[1] == pytest.approx(times[0], rel=1e-9)
    assert comm_totals(plan, is_folded=False) == comm_totals(plan)


def make_hsdp_plan(**changes):
    """Build an HSDP plan with eight replicas in shard groups of four."""
    cluster_overrides = {"cluster.gpus_per_node": 8, "parallelism.data": 8, "batch.global": 8}
    overrides = {f"parallelism.{key}": value for key, value in changes.items()}
    return make_moe_zero_plan(3).replace(cluster_overrides | {"parallelism.shard": 4} | overrides)


def test_hsdp_shards_experts_within_groups_and_all_reduces_across_them():
    """Within a group, each half of the experts is sharded across s / e = 2 GPUs."""
    totals, num_shard_groups, ep_size = comm_totals(make_hsdp_plan()), 2, 2
    gathered = num_shard_groups * ep_size * DTYPE_BYTES * 2 * LAYERS * EXPERT_PARAMS
    assert totals["all-gather", "expert-shard"] == (gathered, num_shard_groups * 4 * LAYERS)
    assert ("all-gather", "expert-data") not in totals
    dense_params = LAYERS * DENSE_PARAMS + EMBEDDING_PARAMS + HEAD_PARAMS
    replica_bytes = 4 * GRAD_BYTES * (dense_params / 4 + LAYERS * EXPERT_PARAMS / 2)
    assert totals["all-reduce", "replicate"][0] == pytest.approx(replica_bytes)


def test_with_ep_equal_to_shard_size_experts_are_only_all_reduced_across_groups():
    plan = make_hsdp_plan(expert=4)
    assert {axis for _, axis in comm_totals(plan)} == {"shard", "replicate", "expert"}
    gpu_memory, dense_params = (
        peak_breakdown_and_rank(build_job(freeze_plan(plan)))[0],
        LAYERS * DENSE_PARAMS + EMBEDDING_PARAMS + HEAD_PARAMS,
    )
    # fp32 parameters and two states; a quarter of the experts is half of a half.
    assert gpu_memory.optimizer == 8 * (dense_params / 4 + LAYERS * EXPERT_PARAMS / 2)
