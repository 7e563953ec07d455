"""Parameter counts and quantized sizes match PEFT, bitsandbytes and Transformers."""

import json

import pytest

from rehearsal.models.fine_tuning.quantization import Dequantize
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.model import ModelSection

pytestmark = pytest.mark.filterwarnings("ignore")

SMALL_CONFIG = {
    "num_hidden_layers": 2,
    "hidden_size": 256,
    "num_attention_heads": 4,
    "intermediate_size": 640,
    "vocab_size": 96,
    "pad_token_id": 0,
}
GQA = SMALL_CONFIG | {"num_key_value_heads": 2}
MOE = {"num_experts_per_tok": 2, "moe_intermediate_size": 48}
MLA = {"q_lora_rank": 24, "kv_lora_rank": 16, "v_head_dim": 8}
MLA |= {"qk_nope_head_dim": 8, "qk_rope_head_dim": 4, "num_key_value_heads": 4}
CONFIGS = {
    "llama": GQA,
    "qwen3": GQA | {"head_dim": 32},
    "gemma2": GQA | {"head_dim": 32},
    "cohere": GQA,
    "phi3": GQA,
    "opt": SMALL_CONFIG | {"ffn_dim": 640, "word_embed_proj_dim": 256},
    "gpt_neox": SMALL_CONFIG,
    "gpt2": {"n_layer": 2, "n_embd": 64, "n_head": 4, "n_positions": 8, "vocab_size": 96},
    "mixtral": GQA | {"num_local_experts": 4, "num_experts_per_tok": 2},
    "qwen3_moe": GQA | MOE | {"num_experts": 4},
    "qwen3_next": GQA
    | MOE
    | {"num_experts": 4, "shared_expert_intermediate_size": 48, "head_dim": 32}
    | {"linear_num_key_heads": 2, "linear_key_head_dim": 8, "num_hidden_layers": 4}
    | {"linear_num_value_heads": 4, "linear_value_head_dim": 8},
    "gpt_oss": GQA | MOE | {"num_local_experts": 4, "head_dim": 64},
    "deepseek_v3": SMALL_CONFIG
    | MOE
    | MLA
    | {"n_routed_experts": 8, "n_shared_experts": 1, "first_k_dense_replace": 1},
}


def build_hf_model(model_type, **config):
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    config = transformers.AutoConfig.for_model(model_type, **config)
    with torch.device("meta"):
        return transformers.AutoModelForCausalLM.from_config(config)


def build_rehearsal_model(folder, model_type, **keys):
    config = {"model_type": model_type, **CONFIGS[model_type]}
    (folder / "config.json").write_text(json.dumps(config))
    return build_model(ModelSection(file=str(folder), sequence_length=8, **keys))


@pytest.mark.parametrize(
    ("model_type", "targets"),
    [
        *((name, "all-linear") for name in CONFIGS),
        ("llama", ["q_proj", "v_proj"]),
        ("llama", ["k_proj", "up_proj", "lm_head", "embed_tokens"]),
        ("phi3", ["q_proj", "o_proj", "gate_up_proj"]),
        ("gpt2", ["c_proj"]),
        ("opt", ["q_proj", "fc1"]),
        ("qwen3_moe", ["q_proj", "gate_proj", "up_proj", "down_proj"]),
        ("deepseek_v3", ["q_a_proj", "kv_b_proj", "down_proj"]),
    ],
)
def test_lora_trainable_parameter_count_matches_peft(tmp_path, model_type, targets):
    peft = pytest.importorskip("peft")
    base = build_hf_model(model_type, **CONFIGS[model_type])
    peft_model = peft.get_peft_model(base, peft.LoraConfig(r=4, target_modules=targets))
    model = build_rehearsal_model(tmp_path, model_type, lora_rank=4, lora_targets=targets)
    assert model.parameters == peft_model.get_nb_trainable_parameters()[0]


@pytest.mark.parametrize("model_type", ["llama", "qwen3", "gemma2", "gpt_oss", "cohere"])
def test_frozen_norms_save_what_they_do_in_transformers(tmp_path, model_type):
    torch = pytest.importorskip("torch")
    norm = build_hf_model(model_type, **CONFIGS[model_type]).model.norm
    norm.to_empty(device="cpu").bfloat16().requires_grad_(False)
    hidden_states = torch.ones(1, 8, 256, dtype=torch.bfloat16, requires_grad=True)
    saved = {}

    def record(tensor):
        if tensor.shape == hidden_states.shape:  # not the weight, or a statistic per token
            saved[tensor.data_ptr()] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        norm(hidden_states)

    model = build_rehearsal_model(tmp_path, model_type, lora_rank=4, kernels="huggingface")
    (final_norm,) = (op for op in model.layers[-1].operators if "norm" in op.name)
    assert final_norm.activation_bytes == sum(tensor.nbytes for tensor in saved.values())


@pytest.mark.parametrize(
    ("weight_format", "is_double_quantized"),
    [("nf4", False), ("nf4", True), ("fp4", False), ("int8", False)],
)
def test_quantized_weight_bytes_match_bitsandbytes(tmp_path, weight_format, is_double_quantized):
    functional = pytest.importorskip("bitsandbytes.functional")
    torch = pytest.importorskip("torch")
    tensors = []
    for parameter in build_hf_model("llama", **GQA).model.layers[0].parameters():
        weight = torch.rand(parameter.shape, dtype=torch.float16)
        if weight.ndim == 1:
            tensors.append(weight)
        elif weight_format == "int8":
            tensors += functional.int8_vectorwise_quant(weight)[:2]
        else:
            packed, state = functional.quantize_4bit(
                weight, quant_type=weight_format, compress_statistics=is_double_quantized
            )
            tensors += [packed, state.absmax]
            tensors += [state.state2.absmax] if is_double_quantized else []
    keys = {"quantization": weight_format, "double_quantization": is_double_quantized}
    block = build_rehearsal_model(tmp_path, "llama", lora_rank=4, **keys).layers[1]
    quantized = [op for op in block.operators if isinstance(op, Dequantize)]
    weight_bytes = 2 * sum(op.parameters for op in block.frozen_operators)
    weight_bytes += sum((op.stored_bytes - 2) * op.local_weights(1, 1) for op in quantized)
    assert weight_bytes == pytest.approx(sum(tensor.nbytes for tensor in tensors), rel=1e-3)
