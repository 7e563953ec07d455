"""The predicted memory of fine-tuning options matches PEFT, torchao and PyTorch on the CPU."""

from unittest.mock import patch

import pytest
import torch

pytest.importorskip("peft")

import peft
import transformers

from benchmarks.libraries.transformers_memory import StorageTracker
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.specs.optimizer import get_update_rule
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan

pytestmark = pytest.mark.filterwarnings("ignore")
SEQ_LEN, RANK = 128, 4


def build_llama(**changes):
    sizes = {"num_hidden_layers": 3, "hidden_size": 128, "intermediate_size": 384}
    sizes |= {"num_attention_heads": 2, "vocab_size": 1024, "use_cache": False}
    config = transformers.LlamaConfig(**sizes | changes)
    return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).train()


def add_lora(module, *, is_fp32=True, **options):
    config = peft.LoraConfig(r=RANK, target_modules="all-linear", **options)
    module.enable_input_require_grads()
    return peft.get_peft_model(module, config, autocast_adapter_dtype=is_fp32)


def predict_peak(folder, module, overrides, seq_len=SEQ_LEN):
    module.config.save_pretrained(folder)
    tables = {
        "model": {"file": str(folder), "sequence_length": seq_len},
        "batch": {"micro": 1, "global": 1},
        "training": {"library": "hf-ddp-5"},
        "cluster": {"device": "h100", "gpus_per_node": 1},
    }
    plan = resolve_plan(Plan.from_mapping(tables, overrides))
    assert plan.built_model.parameters == sum(each.numel() for each in list_trained(module))
    return find_step_peak(partition_plan(plan)).breakdown.allocated


def list_trained(module):
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def measure_peak(module, seq_len=SEQ_LEN):
    """Return the peak bytes of both passes, with Adam's two moments."""
    tokens, tracker = torch.ones(1, seq_len, dtype=torch.long), StorageTracker()
    for parameter in module.parameters():
        tracker.track(parameter.untyped_storage())
    # Only CUDA selects this kernel, which saves a boolean mask.
    dropout = patch(
        "torch.nn.functional.dropout", lambda x, p, *_: torch.native_dropout(x, p, train=True)[0]
    )
    with tracker, dropout:
        with torch.autocast("cpu"):
            loss = module(input_ids=tokens, labels=tokens).loss
        loss.backward()
    return tracker.peak_bytes + 2 * sum(each.nbytes for each in list_trained(module))


def peak_error(folder, module, overrides, seq_len=SEQ_LEN):
    return abs(predict_peak(folder, module, overrides, seq_len) / measure_peak(module, seq_len) - 1)


@pytest.mark.parametrize("seq_len", [8, SEQ_LEN])
@pytest.mark.parametrize("is_tied", [False, True])
def test_peak_with_the_optimizer_in_backward_matches_pytorch(tmp_path, is_tied, seq_len):
    module = build_llama(tie_word_embeddings=is_tied)
    for parameter in module.parameters():  # a fused optimizer allocates nothing
        parameter.register_post_accumulate_grad_hook(lambda each: setattr(each, "grad", None))
    assert peak_error(tmp_path, module, {"training.optimizer_in_backward": True}, seq_len) < 0.05


@pytest.mark.parametrize("names", [["embed_tokens"], ["lm_head"], ["embed_tokens", "lm_head"]])
@pytest.mark.parametrize("is_tied", [False, True])
def test_peak_with_modules_to_save_matches_peft(tmp_path, is_tied, names):
    base = build_llama(tie_word_embeddings=is_tied, vocab_size=4096)
    overrides = {"model.lora_rank": RANK, "model.modules_to_save": names}
    assert peak_error(tmp_path, add_lora(base, modules_to_save=names), overrides, 32) < 0.05


@pytest.mark.parametrize("dropout", [0.0, 0.1])
@pytest.mark.parametrize("precision", ["base", "autocast"])
def test_peak_with_lora_dropout_matches_peft(tmp_path, precision, dropout):
    module = add_lora(build_llama(), is_fp32=precision != "base", lora_dropout=dropout)
    overrides = {
        "model.lora_rank": RANK,
        "model.lora_dropout": dropout,
        "model.adapter_precision": precision,
    }
    assert peak_error(tmp_path, module, overrides) < 0.05


@pytest.mark.parametrize("recompute", ["none", "full"])
@pytest.mark.parametrize("has_lora", [False, True])
@pytest.mark.parametrize("operands", ["weights", "weights-and-activations"])
def test_peak_with_fake_quantization_matches_torchao(tmp_path, operands, has_lora, recompute):
    qat = pytest.importorskip("torchao.quantization.qat")
    module = build_llama()
    quantizer = qat.Int8DynActInt4WeightQATQuantizer(groupsize=128, precision=torch.bfloat16)
    quantizer.prepare(module.model if has_lora else module)
    for child in module.modules():
        if isinstance(child, qat.FakeQuantizedLinear) and operands == "weights":
            child.activation_fake_quantizer = None
    if recompute == "full":
        module.activation_checkpointing_enable()
    overrides = {"model.fake_quantization": operands, "parallelism.recompute": recompute}
    if has_lora:
        module = add_lora(module, is_fp32=False)
        overrides |= {"model.lora_rank": RANK, "model.adapter_precision": "base"}
    # Recomputation also holds the quantized input of a frozen layer, which is not counted.
    tolerance = 0.07 if has_lora and recompute == "full" else 0.05
    assert peak_error(tmp_path, module, overrides) < tolerance


def test_state_of_4_bit_adam_matches_torchao():
    optim = pytest.importorskip("torchao.optim")
    weight = torch.nn.Parameter(torch.zeros(256, 256))
    moment = optim.AdamW4bit([weight])._new_buffer(weight, signed=True)
    state_bytes = 2 * (moment.codes.nbytes + moment.scale.nbytes)
    assert get_update_rule("adam-4bit").state_bytes("fp32") * weight.numel() == state_bytes
