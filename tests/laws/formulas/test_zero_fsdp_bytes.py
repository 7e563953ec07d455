"""Communication volumes of ZeRO and FSDP, compared with exact closed forms.

The small GPT has V h tied token embeddings, s h position embeddings, 12 h² + 13 h parameters per
block and a final norm of 2 h. A gathered parameter has e bytes and a reduced gradient g. A
collective counts once per process group, with its NCCL size.
"""

import pytest

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan, small_plan_sections

SEQ_LEN, HIDDEN, VOCAB = 32, 64, 128
PARAM_BYTES, GRAD_BYTES = 2, 4  # fp16 parameters gathered, fp32 gradients reduced
GRAD_NORM_BYTES = 4
TOKEN_EMBEDDING, POSITION_EMBEDDING, BLOCK_PARAMS, FINAL_NORM = (
    VOCAB * HIDDEN,
    SEQ_LEN * HIDDEN,
    12 * HIDDEN**2 + 13 * HIDDEN,
    2 * HIDDEN,
)
ROOT_PARAMS = TOKEN_EMBEDDING + POSITION_EMBEDDING + FINAL_NORM


def make_zero_plan(zero, changes=None, **options):
    """Build the small plan under ZeRO, with gradients reduced in fp32."""
    keys = {"parallelism.zero": zero, "training.gradient_precision": "fp32"}
    extra = {f"parallelism.{key}": value for key, value in (changes or {}).items()}
    return make_small_plan(overlap=True, **options).replace(keys | extra)


def comm_totals(plan):
    """Return the bytes and call count of each collective, by `(pattern, parallel axis)`."""
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan)).workload, plan.parallelism.parallel_dims
    )
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}


def comm_bytes(plan):
    return {key: size for key, (size, _) in comm_totals(plan).items()}


@pytest.mark.parametrize("microbatches", [1, 3])
@pytest.mark.parametrize("overlap_gather", [False, True])
def test_zero_1_scatters_gradients_and_gathers_parameters_once(microbatches, overlap_gather):
    """Rajbhandari et al., arXiv:1910.02054, section 7.1: 2 Ψ, like an all-reduce.

    Each step has one reduce-scatter of g Ψ and one all-gather of e Ψ, for any number of
    micro-batches. The gradient norm adds one value.
    """
    num_params = ROOT_PARAMS + 2 * BLOCK_PARAMS
    changes = {"overlap_gather": overlap_gather}
    plan = make_zero_plan(1, changes, data=4, layers=2, microbatches=microbatches)
    assert comm_bytes(plan) == {
        ("reduce-scatter", "shard"): GRAD_BYTES * num_params,
        ("all-gather", "shard"): PARAM_BYTES * num_params,
        ("all-reduce", "shard"): GRAD_NORM_BYTES,
    }


def test_zero_2_scatters_gradients_of_every_microbatch():
    """Each micro-batch reduce-scatters g Ψ; with `reduce_each` off it is ZeRO-1."""
    num_params = ROOT_PARAMS + 2 * BLOCK_PARAMS
    options = {"data": 4, "layers": 2, "microbatches": 3}
    bytes_by_key = comm_bytes(make_zero_plan(2, **options))
    assert bytes_by_key["reduce-scatter", "shard"] == 3 * GRAD_BYTES * num_params
    assert bytes_by_key["all-gather", "shard"] == PARAM_BYTES * num_params
    no_sync_plan = make_zero_plan(2, {"reduce_each": False}, **options)
    assert comm_totals(no_sync_plan) == comm_totals(make_zero_plan(1, **options))


@pytest.mark.parametrize(("zero", "num_reductions"), [(1, 1), (2, 3)])
@pytest.mark.parametrize("framework", ["megatron", "torch"])
def test_sum_whole_option_replaces_the_zero_reduce_scatter_with_an_all_reduce(
    zero, num_reductions, framework
):
    """DeepSpeed all-reduces g Ψ, and under ZeRO-2 in each of 3 micro-batches."""
    num_params = ROOT_PARAMS + 2 * BLOCK_PARAMS
    options = {"data": 4, "layers": 2, "microbatches": 3}
    plan = make_zero_plan(zero, {"sum_whole": True}, **options)
    assert comm_bytes(plan.replace({"training.framework": framework})) == {
        ("all-reduce", "shard"): num_reductions * GRAD_BYTES * num_params + GRAD_NORM_BYTES,
        ("all-gather", "shard"): PARAM_BYTES * num_params,
    }


def test_torch_zero2_pads_buckets_to_equal_shards():
    """Layers of 544, 1056, 1056 and 330 parameters fill 4 kB buckets in reverse.

    The first has 330 + 1056 = 1386 elements, padded to 1388 for four ranks. The others need no
    padding. Two reduce-scatters and one all-gather carry 2988 elements each.
    """
    plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [16, 32, 32, 32, 10]},
            "batch": {"global": 16, "micro": 2},
            "training": {"precision": "fp32", "framework": "torch"},
            "parallelism": {"zero": 2},
            "synchronization": {"bucket": "4 kB"},
            "cluster": {"device": "v100", "gpus_per_node": 4, "fabric": "nvlink-2"},
        }
    )
    assert comm_totals(plan) == {
        ("reduce-scatter", "shard"): (2 * 4 * 2988, 6),
        ("all-gather", "shard"): (4 * 2988, 1),
        ("all-reduce", "shard"): (GRAD_NORM_BYTES, 1),
    }


def test_zero3_all_gathers_each_block_twice_and_the_fsdp_root_unit_once():
    """Each micro-batch gathers every block twice and the root unit once.

    It also reduce-scatters every unit. There is one message per unit.
    """
    m, layers = 3, 4
    totals = comm_totals(make_zero_plan(3, data=4, layers=layers, microbatches=m))
    gathered = m * PARAM_BYTES * (2 * layers * BLOCK_PARAMS + ROOT_PARAMS)
    assert totals == {
        ("all-gather", "shard"): (gathered, m * (2 * layers + 1)),
        ("reduce-scatter", "shard"): (
            m * GRAD_BYTES * (layers * BLOCK_PARAMS + ROOT_PARAMS),
            m * (layers + 1),
        ),
        ("all-reduce", "shard"): (GRAD_NORM_BYTES, 1),
    }


def test_without_reshard_parameters_are_gathered_once_per_microbatch():
    """Without `reshard_after_forward` (SHARD_GRAD_OP), the volume is m e Ψ."""
    m, layers = 3, 4
    changes = {"reshard": False}
    totals = comm_totals(make_zero_plan(3, changes, data=4, layers=layers, microbatches=m))
    gathered = m * PARAM_BYTES * (layers * BLOCK_PARAMS + ROOT_PARAMS)
    assert totals["all-gather", "shard"] == (gathered, m * (layers + 1))


def test_hsdp_all_reduces_shards_across_replica_groups():
    """Two groups of s = 3 ranks each all-gather and reduce-scatter as in FSDP.

    Each rank then all-reduces its g Ψ / 3 with its peer in the other group.
    """
    layers, s = 4, 3
    num_params = layers * BLOCK_PARAMS + ROOT_PARAMS
    totals = comm_totals(make_zero_plan(3, {"shard": s}, data=6, layers=layers, microbatches=1))
    num_units = layers + 1
    assert totals == {
        ("all-gather", "shard"): (
            2 * PARAM_BYTES * (2 * layers * BLOCK_PARAMS + ROOT_PARAMS),
            2 * (num_units + 4),
        ),
        ("reduce-scatter", "shard"): (2 * GRAD_BYTES * num_params, 2 * num_units),
        ("all-reduce", "replicate"): (3 * GRAD_BYTES * num_params / s, 3 * num_units),
        ("all-reduce", "shard"): (2 * GRAD_NORM_BYTES, 2),
    }


def test_hybrid_zero1_all_reduces_shards_across_replica_groups():
    """Two groups of 2 reduce-scatter and all-gather; two pairs all-reduce g Ψ / 2."""
    num_params = 2 * BLOCK_PARAMS + ROOT_PARAMS
    bytes_by_key = comm_bytes(make_zero_plan(1, {"shard": 2}, data=4, layers=2))
    assert bytes_by_key == {
        ("reduce-scatter", "shard"): 2 * GRAD_BYTES * num_params,
        ("all-reduce", "replicate"): 2 * GRAD_BYTES * num_params / 2,
        ("all-gather", "shard"): 2 * PARAM_BYTES * num_params,
        ("all-reduce", "shard"): 2 * GRAD_NORM_BYTES,
    }


def test_tp_ranks_all_gather_only_their_shard_of_each_matrix():
    """Each TP rank has its own shard group.

    TP shards the token embedding, a block's 12 h² and the biases of qkv and fc1 (7 h).
    """
    t, layers = 2, 4
    block, root = (
        (12 * HIDDEN**2 + 7 * HIDDEN) / t + 6 * HIDDEN,
        TOKEN_EMBEDDING / t + POSITION_EMBEDDING + FINAL_NORM,
    )
    totals = comm_totals(make_zero_plan(3, data=2, tensor=t, layers=layers, microbatches=1))
    gathered = PARAM_BYTES * (2 * layers * block + root)
    assert totals["all-gather", "shard"] == (t * gathered, t * (2 * layers + 1))
    assert totals["reduce-scatter", "shard"][0] == t * GRAD_BYTES * (layers * block + root)
    assert totals["all-reduce", "shard"] == (t * GRAD_NORM_BYTES, t)


def test_pipeline_stages_gather_for_every_pass_and_reduce_once():
    """Two 1F1B stages of one block run 2 micro-batches; the embedding is tied.

    Rank 0 runs F0 F1 B0 B1. Its block stays gathered from F1 to B0, so it is gathered 3 times and
    the embedding 4 times. Rank 1 runs F0 B0 F1 B1. Its head stays gathered from each F to its B, so
    it is gathered twice and the block 4 times. Gradients accumulate unsharded and are reduced once.
    Each rank then all-reduces its 1/d of the tied embedding's gradients with its peer at the other
    end.
    """
    d = 3
    totals = comm_totals(make_zero_plan(3, data=d, pipeline=2, layers=2, microbatches=2))
    embedding, head = TOKEN_EMBEDDING + POSITION_EMBEDDING, TOKEN_EMBEDDING + FINAL_NORM
    gathered = 4 * embedding + 3 * BLOCK_PARAMS + 4 * BLOCK_PARAMS + 2 * head
    assert totals["all-gather", "shard"] == (PARAM_BYTES * gathered, 4 + 3 + 4 + 2)
    assert totals["reduce-scatter", "shard"] == (
        GRAD_BYTES * (embedding + 2 * BLOCK_PARAMS + head),
        4,
    )
    assert totals["all-reduce", "shard"] == (2 * GRAD_NORM_BYTES, 2)
    assert totals["all-reduce", "embedding"] == (GRAD_BYTES * TOKEN_EMBEDDING, d)


def test_torch_pipelines_reshard_only_after_forward_passes():
    """The same plan in torch's runtime, with d = 2 so that nothing is padded.

    Rank 0 gathers for F0, F1 and B0, and rank 1 for F0, B0 and B1. The remaining pass reuses what
    the previous backward pass left, so every unit is gathered 3 times.
    """
    plan = make_zero_plan(3, data=2, pipeline=2, layers=2, microbatches=2)
    totals = comm_totals(plan.replace({"training.framework": "torch"}))
    unit_params = (
        TOKEN_EMBEDDING + POSITION_EMBEDDING + 2 * BLOCK_PARAMS + TOKEN_EMBEDDING + FINAL_NORM
    )
    assert totals["all-gather", "shard"] == (3 * PARAM_BYTES * unit_params, 3 * 4)
    assert totals["reduce-scatter", "shard"] == (GRAD_BYTES * unit_params, 4)


def test_tied_embedding_shards_are_all_reduced_across_the_end_stages():
    """With `reduce_each`, each rank all-reduces its g V h / d bytes with its peer."""
    d = 3
    changes = {"reduce_each": True}
    totals = comm_totals(make_zero_plan(3, changes, data=d, pipeline=2, layers=2, microbatches=2))
    assert totals["all-reduce", "embedding"] == (d * GRAD_BYTES * TOKEN_EMBEDDING / d, d)
    assert totals["reduce-scatter", "shard"][1] == 2 * 4


def test_pipeline_without_reshard_gathers_parameters_once_per_step():
    """Llama 3 (arXiv:2407.21783, section 3.3.2) does not reshard: e (Ψ + V h)."""
    changes = {"reshard": False}
    totals = comm_totals(make_zero_plan(3, changes, data=3, pipeline=2, layers=2, microbatches=4))
    assert totals["all-gather", "shard"] == (
        PARAM_BYTES * (ROOT_PARAMS + 2 * BLOCK_PARAMS + TOKEN_EMBEDDING),
        4,
    )


def test_zero3_sends_1_5_times_as_much_as_ddp():
    """Rajbhandari et al., arXiv:1910.02054, section 7.2.2: 3 Ψ against 2 Ψ.

    A ring all-reduce equals a reduce-scatter plus an all-gather. ZeRO-3 adds a second all-gather
    for all units but the head, which stays gathered and is not tied.
    """
    sections = small_plan_sections(data=4, layers=6, microbatches=1)
    sections["model"] |= {"family": "llama", "feed_forward": 128}
    ddp_plan = Plan.from_mapping(sections)
    (all_reduced,) = comm_bytes(ddp_plan).values()
    bytes_by_key = comm_bytes(ddp_plan.replace({"parallelism.zero": 3}))
    zero3_bytes = bytes_by_key["all-gather", "shard"] + bytes_by_key["reduce-scatter", "shard"]
    head = ddp_plan.build_model().layers[-1].parameters
    assert zero3_bytes + PARAM_BYTES * head == 1.5 * (2 * all_reduced)


@pytest.mark.parametrize("microbatches", [1, 2])
def test_per_weight_gather_all_gathers_each_weight_of_a_small_model_once(microbatches):
    """With h = 512, a block has four sharded weights of 12 h² + 9 h in total.

    Norms and position embeddings are small and stay replicated. The other weights stay gathered
    until their backward pass, with or without recomputation, since they are fewer than DeepSpeed's
    live parameters. Each sharded weight has its own reduction, and the replicated tensors have one
    per unit.
    """
    h, layers, m = 512, 2, microbatches
    model_keys = {"model.hidden": h, "model.heads": 4, "model.vocabulary": 512}
    changes = {"gather": "weight", "prefetch": 0}
    embedding, block = 512 * h, 12 * h * h + 9 * h

    def totals_with(recompute):
        overrides = {**changes, "recompute": recompute}
        plan = make_zero_plan(3, overrides, data=4, layers=layers, microbatches=m)
        return comm_totals(plan.replace(model_keys))

    full, no_recompute = totals_with("full"), totals_with("none")
    gathered = (m * PARAM_BYTES * (embedding + layers * block), m * (1 + layers * 4))
    assert full["all-gather", "shard"] == no_recompute["all-gather", "shard"] == gathered
    persistent_params = layers * 4 * h + SEQ_LEN * h + 2 * h
    num_params = embedding + layers * block + persistent_params
    reduced = (m * GRAD_BYTES * num_params, m * (2 + layers * 5))
    assert full["reduce-scatter", "shard"] == no_recompute["reduce-scatter", "shard"] == reduced


def test_fsdp2_pads_tensors_to_equal_shards():
    """FSDP2 shards dimension 0, so the last layer's 10 rows become 4 shards of 3.

    The first layer of the 16-32-10 MLP needs no padding. Both layers are gathered for the forward
    pass and the first again for its backward pass. Both are reduce-scattered once.
    """
    plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [16, 32, 10]},
            "batch": {"global": 16, "micro": 4},
            "parallelism": {"data": 4, "zero": 3},
            "training": {"precision": "fp32", "framework": "torch"},
            "cluster": {"device": "v100", "gpus_per_node": 4, "fabric": "nvlink-2"},
        }
    )
    first_layer, padded = 16 * 32 + 32, 12 * (32 + 1)
    torch_bytes, megatron_bytes = (
        comm_bytes(plan),
        comm_bytes(plan.replace({"training.framework": "megatron"})),
    )
    assert torch_bytes["all-gather", "shard"] == 4 * (2 * first_layer + padded)
    assert torch_bytes["reduce-scatter", "shard"] == 4 * (first_layer + padded)
    assert megatron_bytes["reduce-scatter", "shard"] == 4 * (first_layer + 10 * 33)
