"""GPU memory compared with published formulas."""

import pytest
from hypothesis import given, settings

from rehearsal.simulator.api import simulate
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.memory.peak import find_peak, peak_breakdown_and_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from tests.samples.small_plans import make_small_plan, random_plans, small_plan_sections

SEQ_LEN, HIDDEN, VOCAB, NUM_HEADS = 32, 64, 128, 8
FP16_BYTES = 2
BLOCK_BYTES = SEQ_LEN * HIDDEN * (34 + 5 * NUM_HEADS * SEQ_LEN / HIDDEN)  # saved per sample
INPUT_BYTES = 2 * SEQ_LEN * HIDDEN  # a block's input
EMBEDDING_BYTES = (
    2 * 8 * SEQ_LEN + SEQ_LEN * HIDDEN
)  # the indices of both tables, and dropout's mask
HEAD_BYTES = (
    2 * INPUT_BYTES + 4 * SEQ_LEN * VOCAB
)  # inputs of norm and logits, probabilities in fp32


def predict_memory(**options):
    return peak_breakdown_and_rank(build_job(freeze_plan(make_small_plan(**options))))[0]


def peak_in_passes(**options):
    """Return the peak memory with fp32 gradients, so that it is not in the optimizer step."""
    fp32_grads = {"training.gradient_precision": "fp32"}
    return peak_breakdown_and_rank(
        build_job(freeze_plan(make_small_plan(**options).replace(fp32_grads)))
    )[0]


def test_model_states_take_16_bytes_per_parameter():
    # Rajbhandari et al., arXiv:1910.02054, section 3.1: 2 + 2 + 12 in mixed precision;
    # in single precision 4 + 4 and two states of 4.
    num_params = VOCAB * HIDDEN + SEQ_LEN * HIDDEN + 2 * HIDDEN + 2 * (12 * HIDDEN**2 + 13 * HIDDEN)
    for precision, expected in {"fp16": (2, 2, 12), "fp32": (4, 4, 8)}.items():
        gpu_memory = predict_memory(layers=2, precision=precision)
        states = (gpu_memory.weights, gpu_memory.gradients, gpu_memory.optimizer)
        assert states == tuple(size * num_params for size in expected)


@pytest.mark.parametrize(("optimizer", "size"), [("sgd", 4), ("momentum", 8)])
def test_optimizer_state_includes_a_master_copy(optimizer, size):
    job = build_job(freeze_plan(make_small_plan().replace({"training.optimizer": optimizer})))
    gpu_memory = peak_breakdown_and_rank(job)[0]
    assert gpu_memory.optimizer == size / FP16_BYTES * gpu_memory.weights


def test_block_activations_match_korthikanti_formula():
    # Korthikanti et al., arXiv:2205.05198, equation 1: s b h (34 + 5 a s / h).
    one_layer, three_layers = (
        predict_memory(layers=layers, micro=2).activations for layers in (1, 3)
    )
    assert three_layers - one_layer == 2 * 2 * BLOCK_BYTES


def test_selective_recomputation_saves_34_sbh_per_block():
    # Korthikanti et al., table 2. Only the block that is being recomputed also has the 5 a s / h of
    # core attention.
    one_layer, three_layers = (
        peak_in_passes(layers=layers, recompute="selective").activations for layers in (1, 3)
    )
    assert three_layers - one_layer == 2 * SEQ_LEN * HIDDEN * 34
    assert one_layer == peak_in_passes(layers=1).activations


def test_full_recomputation_saves_only_block_inputs():
    one_layer, three_layers = (
        peak_in_passes(layers=layers, recompute="full").activations for layers in (1, 3)
    )
    assert three_layers - one_layer == 2 * INPUT_BYTES
    assert one_layer == peak_in_passes(layers=1).activations


def test_tensor_and_sequence_parallelism_shard_activations():
    # Korthikanti et al., table 2: s b h (10 + (24 + 5 a s / h) / t); with SP, all / t.
    t = 4

    def bytes_per_block(**options):
        one_layer, two_layers = (
            peak_in_passes(tensor=t, layers=layers, **options).activations for layers in (1, 2)
        )
        return two_layers - one_layer

    assert bytes_per_block() == SEQ_LEN * HIDDEN * (
        10 + (24 + 5 * NUM_HEADS * SEQ_LEN / HIDDEN) / t
    )
    assert bytes_per_block(sequence=True) == BLOCK_BYTES / t


@pytest.mark.parametrize("microbatches", [2, 3, 4, 8])
def test_1f1b_holds_as_many_microbatches_as_there_are_stages(microbatches):
    # The first rank has the peak, with min(m, p) micro-batches in flight.
    p = 4
    gpu_memory, rank = peak_breakdown_and_rank(
        build_job(freeze_plan(make_small_plan(pipeline=p, microbatches=microbatches)))
    )
    assert rank == 0
    assert gpu_memory.activations == min(microbatches, p) * (EMBEDDING_BYTES + BLOCK_BYTES)


def test_gpipe_holds_all_microbatches():
    # At the peak, the last micro-batch's head is already freed.
    one_microbatch, eight_microbatches = (
        peak_in_passes(schedule="gpipe", microbatches=m).activations for m in (1, 8)
    )
    assert one_microbatch == EMBEDDING_BYTES + BLOCK_BYTES
    assert eight_microbatches == 8 * one_microbatch + 7 * HEAD_BYTES


@pytest.mark.parametrize(
    ("framework", "overlap", "data", "copies"),
    [
        ("torch", True, 2, 2),
        ("torch", False, 2, 1),
        ("torch", True, 1, 1),
        ("megatron", True, 2, 1),
    ],
)
def test_ddp_buckets_are_a_second_copy_of_the_gradients(framework, overlap, data, copies):
    """Megatron-LM reduces gradients in place."""
    plan = make_small_plan(data=data, overlap=overlap).replace({"training.framework": framework})
    gpu_memory = peak_breakdown_and_rank(build_job(freeze_plan(plan)))[0]
    assert gpu_memory.gradients == copies * gpu_memory.weights
    assert gpu_memory.buffers == 0


def test_optimizer_step_holds_an_fp32_copy_of_16_bit_gradients():
    """With a large vocabulary and one token, that copy exceeds all activations."""
    gpu_memory, rank, location = find_peak(
        build_job(freeze_plan(make_small_plan(vocabulary=4096, length=1)))
    )
    assert (rank, location) == (0, "optimizer step")
    assert gpu_memory.working == 2 * gpu_memory.gradients
    assert gpu_memory.activations == 0


def test_llama_405b_example_fits_in_gpu_memory_with_fp32_gradients():
    """It did in the authors' runs, arXiv:2407.21783, section 3.3.2."""
    example = Plan.load("plans/llama3-405b-2048gpu.toml")
    job = schedule_plan(freeze_plan(example))
    gpu_memory = peak_breakdown_and_rank(job)[0]
    assert gpu_memory.gradients == 2 * gpu_memory.weights
    assert fit_verdict(gpu_memory, job.cluster.device.memory) == "yes"


def test_rank_with_the_highest_peak_is_reported():
    # Every GPipe rank holds all micro-batches, and the last also has the logits.
    _, rank = peak_breakdown_and_rank(
        build_job(freeze_plan(make_small_plan(pipeline=4, schedule="gpipe", vocabulary=4096)))
    )
    assert rank == 3


def test_memory_components_sum_to_the_total():
    gpu_memory = predict_memory(tensor=2, data=2, overlap=True)
    assert gpu_memory.total == (
        gpu_memory.weights
        + gpu_memory.gradients
        + gpu_memory.optimizer
        + gpu_memory.activations
        + gpu_memory.working
        + gpu_memory.workspace
        + gpu_memory.buffers
        + gpu_memory.allocator
        + gpu_memory.overhead
    )


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=100)
def test_every_activation_is_freed_by_the_end(plan):
    for rank_schedule in build_job(freeze_plan(plan)).schedule:
        in_flight = set()
        for action in rank_schedule:
            key = (action.stage, action.microbatch)
            if action.kind == "F":
                assert key not in in_flight
                in_flight.add(key)
            elif action.kind != "I":
                in_flight.remove(key)
        assert in_flight == set()


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=60)
def test_recomputation_never_needs_more_memory(plan):
    peak_by_mode = {
        recompute: peak_breakdown_and_rank(
            build_job(freeze_plan(plan.replace({"parallelism.recompute": recompute})))
        )[0].total
        for recompute in ("none", "selective", "full")
    }
    assert peak_by_mode["selective"] <= peak_by_mode["none"]
    assert peak_by_mode["full"] <= peak_by_mode["none"]


def test_deepspeed_gradient_copies_stay_reserved_in_the_allocator():
    """Each of two GPUs copies its half of the gradients in 2 B and in 4 B.

    Both copies fit into the freed blocks of the 2 B reduction buffer and of the largest tensor's
    fp64 copy for the norm.
    """
    sections = small_plan_sections(data=2, micro=8, length=512)
    sections["parallelism"]["zero"] = 1
    base_plan = Plan.from_mapping(sections)
    sections["training"]["gradient_copies"] = True
    with_copies = Plan.from_mapping(sections)
    before, after = (simulate(variant).memory for variant in (base_plan, with_copies))
    num_params, largest_tensor = before.weights / 2, 512 * HIDDEN  # positions
    assert after.allocated == before.allocated
    reserved_blocks = 2 * num_params + 8 * largest_tensor
    assert after.allocator - before.allocator == pytest.approx(reserved_blocks, rel=1e-12)
    assert after.updating == (2 + 4) * num_params / 2


def test_deepspeed_zero3_copies_one_sub_group_of_gradients_at_a_time():
    """Qwen 7B on two A100 took 69.6 GiB of each (QwenLM/Qwen, README.md @2df8e8a)."""
    dimensions = {"layers": 32, "hidden": 4096, "heads": 32, "feed_forward": 11008}
    model = {"family": "llama", "sequence_length": 256, "vocabulary": 151936}
    plan = Plan.from_mapping(
        {
            "model": model | dimensions,
            "batch": {"global": 16, "micro": 1},
            "parallelism": {"zero": 3, "recompute": "full"},
            "training": {"library": "deepspeed"},
            "cluster": {"device": "a100", "gpus_per_node": 2},
        }
    )

    gpu_memory = simulate(plan, engine="analytical").memory

    assert gpu_memory.updating == 6e9
    assert gpu_memory.total / 2**30 == pytest.approx(69.6, rel=0.1)


def test_deepspeed_pipeline_stages_retain_their_outputs():
    """The first of two stages retains the outputs of both in-flight micro-batches."""
    long_samples = {"micro": 8, "length": 512}  # so that passes need more than the step
    options = {"layers": 4, "pipeline": 2, "microbatches": 4} | long_samples
    deepspeed_plan = make_small_plan(**options).replace({"training.gradient_copies": True})
    before, after = (
        peak_breakdown_and_rank(schedule_plan(freeze_plan(variant)))[0]
        for variant in (make_small_plan(**options), deepspeed_plan)
    )
    assert after.activations - before.activations == pytest.approx(
        2 * INPUT_BYTES * 8 * 512 / SEQ_LEN
    )
