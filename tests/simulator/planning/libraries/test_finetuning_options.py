"""Options of the fine-tuning tools: their effects, their errors and their export."""

import pytest

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.exporting.exporter import export_plan
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.sample_lengths import (
    computed_work_fractions,
    samples_per_sequence,
)
from rehearsal.simulator.prediction.resolve import resolve_plan

SEQ_LEN, HIDDEN, FFN_HIDDEN = 512, 4096, 14336
BLOCK_WEIGHTS = HIDDEN * (2 * HIDDEN + 2 * 1024 + 3 * FFN_HIDDEN)
LORA = {"model.lora_rank": 8}
QAT = {"model.fake_quantization": "weights"}
DROPOUT = {"model.lora_dropout": 0.1}
FUSED = {"model.fused_lora": True}
SAVED_HEAD = {"model.modules_to_save": ["lm_head"]}
IN_BACKWARD = {"training.optimizer_in_backward": True}
WRAPPED = {"batch.padding": "packed", "batch.attends_across_samples": True}


def build_plan(overrides):
    tables = {
        "model": {"name": "llama3-8b", "layers": 2, "sequence_length": SEQ_LEN},
        "batch": {"global": 4},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "h100", "gpus_per_node": 2},
    }
    return Plan.from_mapping(tables, overrides)


def saved_by_block(overrides, samples=1):
    block = build_plan(overrides).build_model().layers[1]
    return saved_activation_bytes(block, ShardSpec(samples=samples), "none")


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (IN_BACKWARD | {"batch.micro": 1}, "gradient accumulation; set batch.global = 2"),
        (IN_BACKWARD | {"training.library": "hf-ddp"}, "requires FSDP2"),
        (IN_BACKWARD | {"training.library": "deepspeed"}, "requires native PyTorch"),
        (IN_BACKWARD | {"training.optimizer": "lbfgs"}, "L-BFGS"),
        (IN_BACKWARD | {"parallelism.pipeline": 2}, "pipeline parallelism"),
        *((keys, "require lora_rank") for keys in (DROPOUT, FUSED, SAVED_HEAD)),
        (LORA | {"model.modules_to_save": ["norm"]}, "embed_tokens, lm_head"),
        (LORA | FUSED | {"model.kernels": "engine"}, "cannot replace the layers"),
        (LORA | QAT | {"model.quantization": "nf4"}, "already stored in nf4"),
    ],
)
def test_option_is_an_error_where_it_cannot_apply(overrides, message):
    with pytest.raises(PlanError, match=message):
        build_plan(overrides)


def test_automatic_micro_batch_never_accumulates_with_the_optimizer_in_backward():
    too_large = {"batch.global": 1024}
    assert resolve_plan(build_plan(too_large)).num_microbatches > 1
    assert resolve_plan(build_plan(too_large | IN_BACKWARD)).num_microbatches == 1


def test_attention_across_packed_samples_reads_all_keys():
    plan = build_plan(WRAPPED | {"batch.mean_length": SEQ_LEN / 4, "batch.length_deviation": 0})
    separate, model = plan.replace({"batch.attends_across_samples": False}), plan.build_model()
    assert computed_work_fractions(plan, model) == (1, 1)
    assert computed_work_fractions(separate, model) == (1, 0.25)
    assert samples_per_sequence(plan.batch, model) == 4


def test_fused_lora_saves_neither_the_activation_nor_the_input_of_the_down_projection():
    lora = LORA | {"model.adapter_precision": "base"}
    assert saved_by_block(lora) - saved_by_block(lora | FUSED) == 4 * SEQ_LEN * FFN_HIDDEN


def test_fused_lora_has_three_dropouts_in_a_block():
    extra_bytes = saved_by_block(LORA | FUSED | DROPOUT) - saved_by_block(LORA | FUSED)
    assert extra_bytes == 3 * (2 + 1) * SEQ_LEN * HIDDEN


def test_unsloth_fuses_lora_only_without_dropout():
    unsloth, liger = (LORA | {"model.kernels": name} for name in ("unsloth", "liger"))
    assert saved_by_block(unsloth) == saved_by_block(liger | FUSED)
    assert saved_by_block(unsloth | DROPOUT) == saved_by_block(liger | DROPOUT)


@pytest.mark.parametrize(
    ("keys", "bytes_per_weight"), [({}, 6), (LORA, 2), ({"model.kernels": "compiled"}, 3)]
)
def test_fake_quantized_weights_are_saved_once_per_micro_batch(keys, bytes_per_weight):
    """The sizes were recorded with torchao 0.18."""
    extra_bytes = saved_by_block(keys | QAT, samples=3) - saved_by_block(keys, samples=3)
    assert extra_bytes == bytes_per_weight * BLOCK_WEIGHTS


@pytest.mark.parametrize("keys", [QAT, LORA | DROPOUT | FUSED | SAVED_HEAD])
def test_reference_copy_has_none_of_the_options(keys):
    dpo = {"training.objective": "dpo", "training.reference_model": "copy", "batch.micro": 1}
    plain, changed = (
        derive_role_plan(resolve_plan(build_plan(overrides)), "reference").built_model
        for overrides in (dpo, dpo | keys)
    )
    assert [each.operators for each in changed.layers] == [each.operators for each in plain.layers]


def test_export_writes_or_names_each_option():
    keys = LORA | DROPOUT | FUSED | SAVED_HEAD | WRAPPED | {"training.optimizer": "adam-4bit"}
    config = export_plan(build_plan(keys | QAT), "accelerate")
    for text in (
        *("--lora_dropout 0.1", "--lora_modules_to_save lm_head", "--packing_strategy wrapped"),
        *("adamw_torch_4bit", "model.fused_lora = true", 'model.fake_quantization = "weights"'),
    ):
        assert text in config
    script = export_plan(build_plan(keys), "transformers")
    for text in ('"lora_dropout": 0.1', '"modules_to_save": ["lm_head"]', "AdamW4bit"):
        assert text in script
    for unsupported in (QAT, IN_BACKWARD):
        with pytest.raises(PlanError, match="cannot export"):
            export_plan(build_plan(unsupported), "transformers")
