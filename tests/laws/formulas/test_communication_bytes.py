"""Communication volumes of a small GPT, compared with exact closed forms.

There are d replicas, m micro-batches of b samples, L blocks, s tokens, hidden size h and vocabulary
V. An activation has e bytes and a gradient g. A collective counts once per process group, with its
NCCL size, summed over the whole job.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan, random_plans

SEQ_LEN, HIDDEN, VOCAB = 32, 64, 128
DTYPE_BYTES = GRAD_BYTES = 2  # fp16
GRAD_NORM_BYTES = 4  # one fp32 value


def comm_totals(plan):
    """Return the bytes and call count of each collective, by `(pattern, parallel axis)`."""
    parallelism = plan.parallelism
    comm_rows = build_comm_table(build_job(freeze_plan(plan)).workload, parallelism.parallel_dims)
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}


def test_single_gpu_plan_has_no_communication():
    assert comm_totals(make_small_plan()) == {}


@pytest.mark.parametrize(("recompute", "per_block"), [("none", 4), ("full", 6)])
def test_tensor_parallel_has_four_all_reduces_per_block_or_six_with_recompute(recompute, per_block):
    """Megatron-LM, arXiv:1909.08053, figure 4: f and g, each once per direction.

    A block all-reduces b·s·h·e bytes after projection and fc2 in the forward pass, and after fc1
    and qkv in the backward pass. Full recomputation repeats the first two. The embedding output and
    the head's input gradient add one each. The vocabulary-parallel loss adds three of one fp32
    value per token.
    """
    b, m, d, layers = 3, 5, 2, 4
    totals = comm_totals(
        make_small_plan(
            tensor=4, data=d, micro=b, microbatches=m, layers=layers, recompute=recompute
        )
    )
    num_activation_reduces, num_loss_reduces = per_block * layers + 2, 3
    total_bytes = (
        m
        * d
        * (
            num_activation_reduces * b * SEQ_LEN * HIDDEN * DTYPE_BYTES
            + num_loss_reduces * 4 * b * SEQ_LEN
        )
    )
    assert totals["all-reduce", "tensor"] == (
        total_bytes,
        m * d * (num_activation_reduces + num_loss_reduces),
    )
    assert ("all-gather", "tensor") not in totals


def test_selective_recomputation_adds_no_communication():
    baseline = comm_totals(make_small_plan(tensor=4, layers=2, recompute="none"))
    assert comm_totals(make_small_plan(tensor=4, layers=2, recompute="selective")) == baseline


def test_sequence_parallel_uses_all_gather_and_reduce_scatter():
    """Korthikanti et al., arXiv:2205.05198, section 4.2.2.

    A block's forward pass all-gathers before qkv and fc1, and reduce-scatters after projection and
    fc2. The backward pass has their conjugates, and all-gathers the sharded inputs of fc1 and qkv
    again. That makes 6 all-gathers and 4 reduce-scatters of b·s·h·e. The embedding adds one of
    each, and the head two all-gathers and one reduce-scatter.

    The remaining all-reduces are the loss's three and one per step for replicated parameters: 2 h
    per norm, and h each for the biases of projection and fc2. Every rank has the full gradient of
    the position embedding.
    """
    b, m, d, layers = 3, 5, 2, 4
    totals = comm_totals(
        make_small_plan(tensor=4, data=d, micro=b, microbatches=m, layers=layers, sequence=True)
    )
    message_bytes, num_passes = b * SEQ_LEN * HIDDEN * DTYPE_BYTES, m * d
    num_gathers, num_scatters = 6 * layers + 1 + 2, 4 * layers + 1 + 1
    assert totals["all-gather", "tensor"] == (
        num_passes * num_gathers * message_bytes,
        num_passes * num_gathers,
    )
    assert totals["reduce-scatter", "tensor"] == (
        num_passes * num_scatters * message_bytes,
        num_passes * num_scatters,
    )
    replicated_params = layers * (2 * 2 * HIDDEN + 2 * HIDDEN) + 2 * HIDDEN
    loss_bytes = num_passes * 3 * 4 * b * SEQ_LEN
    assert totals["all-reduce", "tensor"] == (
        loss_bytes + d * GRAD_BYTES * replicated_params,
        3 * num_passes + d,
    )


@pytest.mark.parametrize("sequence", [False, True])
@pytest.mark.parametrize(("schedule", "chunks"), [("gpipe", 1), ("1f1b", 1), ("interleaved", 2)])
def test_pipeline_sends_activations_forward_and_gradients_back(schedule, chunks, sequence):
    """Each of a stage's t·d ranks sends b·s·h·e / t each way across each boundary.

    There are p·v - 1 boundaries. Without sequence parallelism, the receiving TP ranks then
    all-gather b·s·h·e (arXiv:2104.04473, section 4.1).
    """
    b, m, t, p, d = 3, 8, 2, 4, 2
    totals = comm_totals(
        make_small_plan(
            tensor=t,
            pipeline=p,
            data=d,
            schedule=schedule,
            chunks=chunks,
            micro=b,
            microbatches=m,
            sequence=sequence,
        )
    )
    num_crossings = 2 * (p * chunks - 1) * m * d
    activation_bytes = b * SEQ_LEN * HIDDEN * DTYPE_BYTES
    assert totals["send", "pipeline"] == (num_crossings * activation_bytes, num_crossings * t)
    if not sequence:
        assert totals["all-gather", "tensor"] == (num_crossings * activation_bytes, num_crossings)


@pytest.mark.parametrize("overlap", [False, True])
def test_data_parallel_all_reduces_every_gradient_once(overlap):
    """Every gradient is all-reduced across the replicas, with or without buckets.

    GPT has V·h tied embeddings, s·h positions, 12 h² + 13 h per block and a final norm of 2 h. TP
    shards the embedding, the matrices and the biases of qkv (3 h) and fc1 (4 h).
    """
    t, d, layers = 2, 3, 4
    totals = comm_totals(
        make_small_plan(tensor=t, data=d, layers=layers, overlap=overlap, bucket="40 kB")
    )
    replicated_params = SEQ_LEN * HIDDEN + 2 * HIDDEN + layers * (2 * 2 * HIDDEN + 2 * HIDDEN)
    sharded_params = VOCAB * HIDDEN + layers * (12 * HIDDEN**2 + 3 * HIDDEN + 4 * HIDDEN)
    size, count = totals["all-reduce", "data"]
    assert size == t * GRAD_BYTES * (replicated_params + sharded_params / t)
    assert count == t if not overlap else count > t


def test_fp32_gradients_double_the_all_reduce_bytes_of_fp16():
    fp16_totals = comm_totals(make_small_plan(data=2))["all-reduce", "data"]
    fp32_plan = make_small_plan(data=2).replace({"training.gradient_precision": "fp32"})
    fp32_totals = comm_totals(fp32_plan)["all-reduce", "data"]
    assert fp32_totals == (2 * fp16_totals[0], fp16_totals[1])


def test_tied_embedding_is_all_reduced_across_first_and_last_stage():
    """Each TP rank of each replica all-reduces V·h/t gradients."""
    t, p, d = 2, 4, 3
    totals = comm_totals(make_small_plan(tensor=t, pipeline=p, data=d))
    assert totals["all-reduce", "embedding"] == (t * d * GRAD_BYTES * VOCAB * HIDDEN / t, t * d)
    assert ("all-reduce", "embedding") not in comm_totals(make_small_plan(tensor=t, data=d))


def test_gradient_norm_all_reduce_sends_one_fp32_value_per_replica():
    totals = comm_totals(make_small_plan(tensor=2, pipeline=2, data=3))
    assert totals["all-reduce", "model"] == (3 * GRAD_NORM_BYTES, 3)


@given(random_plans(max_degree=3, max_microbatches=3))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_simulating_every_rank_gives_the_same_communication_bytes(plan):
    parallelism = plan.parallelism
    folded = build_job(freeze_plan(plan)).workload
    unfolded = build_job(freeze_plan(plan), is_folded=False).workload
    assert build_comm_table(unfolded, parallelism.parallel_dims) == build_comm_table(
        folded, parallelism.parallel_dims
    )


@given(random_plans(), st.integers(2, 3))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_more_microbatches_scale_tp_and_pp_bytes_but_not_gradient_all_reduce(plan, factor):
    larger = plan.replace({"batch.global": factor * plan.batch.global_})
    base_totals, scaled_totals = comm_totals(plan), comm_totals(larger)
    assert set(base_totals) == set(scaled_totals)
    # This row mixes the per-micro-batch loss with the per-step norm gradients.
    base_totals.pop(("all-reduce", "tensor"), None)
    for (pattern, axis), (size, count) in base_totals.items():
        multiplier = factor if axis in {"pipeline", "tensor"} else 1
        assert scaled_totals[pattern, axis] == (multiplier * size, multiplier * count)
