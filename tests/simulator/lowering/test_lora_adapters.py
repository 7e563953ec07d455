"""LoRA on a frozen model: trainable parameters, memory, FLOP and communication."""

import pytest

from rehearsal import simulate
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Elementwise
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import comm_totals

HIDDEN, FFN_HIDDEN, VOCAB, LAYERS, LORA_RANK = 64, 96, 1000, 3, 4
# Inputs and outputs of q, k, v and o, and of gate, up and down.
IN_PLUS_OUT_FEATURES = 4 * (HIDDEN + HIDDEN) + 3 * (HIDDEN + FFN_HIDDEN)
FROZEN_PARAMETERS = (
    LAYERS * (4 * HIDDEN * HIDDEN + 3 * HIDDEN * FFN_HIDDEN + 2 * HIDDEN)
    + 2 * VOCAB * HIDDEN
    + HIDDEN
)


def lora_plan(**changes):
    overrides = {f"parallelism.{key}": value for key, value in changes.items()}
    return Plan.from_mapping(
        {
            "model": {
                "family": "llama",
                "layers": LAYERS,
                "hidden": HIDDEN,
                "heads": 4,
                "feed_forward": FFN_HIDDEN,
                "sequence_length": 128,
                "vocabulary": VOCAB,
                "lora_rank": LORA_RANK,
            },
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"zero": 0},
            "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": 4, "fabric": "nvlink-4"},
        },
        overrides,
    )


def test_only_lora_parameters_are_trainable():
    model = lora_plan().build_model()
    assert model.parameters == LAYERS * LORA_RANK * IN_PLUS_OUT_FEATURES
    assert model.frozen_parameters == FROZEN_PARAMETERS


def test_lora_can_target_only_qkv():
    model = lora_plan().replace({"model.lora_targets": "qkv"}).build_model()
    assert model.parameters == LAYERS * LORA_RANK * (HIDDEN + 3 * HIDDEN)
    assert model.frozen_parameters == FROZEN_PARAMETERS


def test_lora_targets_require_a_rank():
    changes = {"model.lora_rank": None, "model.lora_targets": "qkv"}
    with pytest.raises(PlanError, match="LoRA targets require lora_rank"):
        lora_plan().replace(changes)


def test_only_lora_has_gradients_and_optimizer_state():
    rank_memory = peak_breakdown_and_rank(build_job(freeze_plan(lora_plan())))[0]
    num_trainable = LAYERS * LORA_RANK * IN_PLUS_OUT_FEATURES
    assert rank_memory.weights == 2 * (FROZEN_PARAMETERS + num_trainable)
    assert rank_memory.gradients == 4 * num_trainable
    assert rank_memory.optimizer == 12 * num_trainable


def test_only_lora_gradients_are_all_reduced():
    comm_by_collective = comm_totals(lora_plan())
    assert (
        comm_by_collective["all-reduce", "data"][0] == 4 * LAYERS * LORA_RANK * IN_PLUS_OUT_FEATURES
    )


def test_frozen_weights_need_dgrad_but_no_wgrad():
    full_model = lora_plan().replace({"model.lora_rank": None}).build_model()
    lora_model = lora_plan().build_model()
    base_gemm_flop = 2 * 128 * (4 * HIDDEN * HIDDEN + 3 * HIDDEN * FFN_HIDDEN)
    lora_flop = 2 * 128 * LORA_RANK * IN_PLUS_OUT_FEATURES
    full_block, lora_block = full_model.layers[1], lora_model.layers[1]
    assert lora_block.forward_flop() == full_block.forward_flop() + lora_flop
    assert lora_block.backward_flop() == full_block.backward_flop() - base_gemm_flop + 2 * lora_flop


@pytest.mark.parametrize(
    ("kernels", "bytes_per_element"), [("eager", (10, 4, 6)), ("compiled", (6, 0, 0))]
)
def test_lora_elementwise_memory_traffic_matches_eager_and_compiled_kernels(
    kernels, bytes_per_element
):
    """Bytes per element: of the output in forward and backward, and of the input."""
    model = (
        lora_plan().replace({"model.kernels": kernels, "model.lora_targets": "qkv"}).build_model()
    )
    lora_ops = [op for op in model.layers[1].operators if "qkv adapter" in op.name]
    elementwise_ops = [op for op in lora_ops if isinstance(op, Elementwise)]
    forward, backward_output, backward_input = bytes_per_element

    assert sum(op.forward_bytes for op in elementwise_ops) == forward * 128 * 3 * HIDDEN
    backward = 128 * (backward_output * 3 * HIDDEN + backward_input * HIDDEN)
    assert sum(op.backward_bytes for op in elementwise_ops) == backward


def test_megatron_lora_has_one_adapter_per_fused_linear_layer():
    model = lora_plan().replace({"model.kernels": "engine"}).build_model()
    in_plus_out_features = (
        (HIDDEN + 3 * HIDDEN)
        + (HIDDEN + HIDDEN)
        + (HIDDEN + 2 * FFN_HIDDEN)
        + (FFN_HIDDEN + HIDDEN)
    )
    assert model.parameters == LAYERS * LORA_RANK * in_plus_out_features


@pytest.mark.parametrize("gather", ["layer", "weight"])
def test_zero_3_shards_and_gathers_frozen_weights_but_reduces_only_adapters(gather):
    sharded = lora_plan(zero=3, gather=gather).replace({"batch.global": 4})
    num_trainable = LAYERS * LORA_RANK * IN_PLUS_OUT_FEATURES
    assert (
        peak_breakdown_and_rank(build_job(freeze_plan(sharded)))[0].weights
        == (2 * FROZEN_PARAMETERS + 4 * num_trainable) / 4
    )
    comm_by_collective = comm_totals(sharded)
    assert comm_by_collective["reduce-scatter", "shard"][0] == 4 * num_trainable
    # Forward and backward, but the head stays gathered between them. DeepSpeed keeps
    # tensors as small as these adapters on every GPU, and so small a model gathered.
    twice = 2 * (FROZEN_PARAMETERS + num_trainable) - (VOCAB * HIDDEN + HIDDEN)
    gathered = twice if gather == "layer" else FROZEN_PARAMETERS
    assert comm_by_collective["all-gather", "shard"][0] == pytest.approx(2 * gathered)


def test_unmatched_lora_target_is_a_note_and_no_match_is_an_error():
    model = lora_plan().replace({"model.target_modules": ["q_proj", "vproj"]}).build_model()
    assert model.parameters == LAYERS * LORA_RANK * 2 * HIDDEN
    assert "'vproj'; it has embed_tokens, q_proj" in model.notes[0]
    with pytest.raises(PlanError, match="no such linear layer"):
        lora_plan().replace({"model.target_modules": ["c_attn"]})


def peft_plan(**overrides):
    mapping = {
        "model": {"name": "llama3-8b", "layers": 1, "sequence_length": 512, "lora_rank": 64},
        "batch": {"global": 1, "micro": 1},
        "training": {"library": "hf-ddp-5"},
        "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": 1},
    }
    dotted = {key.replace("__", "."): value for key, value in overrides.items()}
    return Plan.from_mapping(mapping, dotted)


# Launches, then bytes per input and per output element, of the operators other than GEMMs that
# PEFT 0.22 dispatches for one layer in both passes; then the saved bytes per input element.
@pytest.mark.parametrize(
    ("precision", "launches", "per_input", "per_output", "saved"),
    [("base", 4, 6, 14, 2), ("autocast", 8, 30, 14, 2), ("fp32", 9, 18, 44, 4)],
)
def test_adapters_run_the_operators_of_peft(precision, launches, per_input, per_output, saved):
    plan = peft_plan(model__adapter_precision=precision, model__lora_targets=["down_proj"])
    shard, block = ShardSpec(samples=1), plan.build_model().layers[1]
    adapter = [operator for operator in block.operators if "adapter" in operator.name]
    kernels = [
        kernel for op in adapter for kernel in (*op.forward(shard), *op.backward_input(shard))
    ]
    others = [kernel for kernel in kernels if not kernel.flop]
    assert sum(kernel.launches for kernel in others) == launches
    assert sum(kernel.bytes_accessed for kernel in others) == 512 * (
        per_input * 14336 + per_output * 4096
    )
    assert {kernel.is_fp32 for kernel in kernels if kernel.flop} == {precision == "fp32"}
    assert sum(op.saved_bytes(shard) for op in adapter) == saved * 512 * (14336 + 64)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({}, "autocast"),
        ({"model__kernels": "liger"}, "autocast"),
        ({"model__kernels": "compiled"}, None),
        ({"training__library": "deepspeed"}, None),
        ({"training__library": "nemo"}, None),
        ({"training__precision": "fp32"}, None),
    ],
)
def test_only_peft_upcasts_adapters_by_default(overrides, expected):
    assert peft_plan(**overrides).model.adapter_precision == expected


def test_fp32_adapters_are_slower_and_keep_fp32_states():
    base, autocast, fp32 = (
        simulate(peft_plan(model__adapter_precision=precision, model__sequence_length=4096))
        for precision in ("base", "autocast", "fp32")
    )
    assert base.step_time_s < autocast.step_time_s < fp32.step_time_s
    assert autocast.memory.optimizer == fp32.memory.optimizer == 2 * base.memory.optimizer


def test_the_derived_adapter_precision_follows_a_change_of_library():
    plan = peft_plan().replace({"training.library": "nemo"})
    assert (plan.model.adapter_precision, plan.training.parameter_precision) == (None, None)


def test_adapter_precision_needs_adapters():
    with pytest.raises(PlanError, match="require lora_rank"):
        peft_plan(model__lora_rank=None, model__adapter_precision="fp32")
