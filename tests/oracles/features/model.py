"""Features of the model, its adapters and its samples."""

from tests.oracles.base_plans import BOTH, draw_keys
from tests.oracles.data_sheets import CAPTURES, FILES


def from_capture(rng, plan):
    """Replace the hand-written model with a stored capture of a real PyTorch model."""
    keys = {key: None for key in plan if key.startswith("model.")}
    length = plan.get("model.sequence_length")
    file = CAPTURES / ("llama.json" if length else "unet.json")
    return keys | {"model.file": str(file), "model.sequence_length": length}


def experts(rng, plan):
    keys = {"model.experts": rng.choice([4, 12]), "model.top_k": rng.choice([1, 2])}
    keys["model.expert_feed_forward"] = 768
    return keys | draw_keys(rng, "model", shared_experts=[1])


def lora(rng, plan):
    keys = {"model.lora_rank": rng.choice([8, 64])}
    options = {"lora_targets": ["qkv", "attention"], "quantization": ["nf4", "int8"]}
    return keys | draw_keys(rng, "model", **options)


def multi_token_prediction(rng, plan):
    return {"model.mtp_layers": rng.choice([1, 2])}


def sample_lengths(rng, plan):
    if "model.sequence_length" not in plan:
        return {}
    keys = {"batch.mean_length": plan["model.sequence_length"] // rng.choice([2, 6])}
    return keys | draw_keys(rng, "batch", 0.7, padding=["max-length", "none", "packed"])


def encoder_decoder(rng, plan):
    """Replace a dense GPT with a T5 of one encoder and one decoder block."""
    if plan.get("model.family") != "gpt" or "model.experts" in plan:
        return {}
    return {
        "model.family": None,
        "model.file": str(FILES / "t5.json"),
        "model.layers": 2,
        "model.hidden": 768,
        "model.decoder_length": plan["model.sequence_length"] // rng.choice([1, 4]),
    }


def adapter_precision(rng, plan):
    if "model.lora_rank" not in plan:
        return {}
    return {"model.adapter_precision": rng.choice(["autocast", "fp32", "base"])}


def classifier(rng, plan):
    task = rng.choice(["sequence-classification", "token-classification"])
    return {"model.task": task, "model.num_labels": rng.choice([1, 5])}


def compiled_capture(rng, plan):
    return str(CAPTURES) in plan.get("model.file", "") and {"model.kernels": "compiled"}


def linear_attention(rng, plan):
    """Replace a dense Llama with a Qwen3.5 whose first block has linear attention."""
    is_small_llama = plan.get("model.family") == "llama" and plan["model.hidden"] <= 1536
    if not is_small_llama or "model.experts" in plan:
        return {}
    file = str(FILES / "qwen3_5.json")
    return {"model.family": None, "model.file": file, "model.layers": 2}


def vision(rng, plan):
    """Replace a dense Llama with a Qwen2-VL or InternVL whose images have up to four tokens."""
    if plan.get("model.family") != "llama" or "model.experts" in plan:
        return {}
    keys = {
        "model.family": None,
        "model.file": str(FILES / "qwen2_vl.json"),
        "model.images_per_sample": rng.choice([0, 1, 1, 4]),
        "model.image_pixels": 56 * 56,
    }
    if rng.random() < 0.4:
        del keys["model.image_pixels"]
        keys |= {"model.file": str(FILES / "internvl.json"), "model.image_tiles": rng.randint(1, 4)}
    return keys | draw_keys(rng, "model", 0.5, freeze_vision_encoder=[True])


def lora_dropout(rng, plan):
    return "model.lora_rank" in plan and {"model.lora_dropout": 0.05}


def fused_lora(rng, plan):
    return "model.lora_rank" in plan and {"model.fused_lora": True}


def modules_to_save(rng, plan):
    modules = rng.sample(["embed_tokens", "lm_head"], rng.choice([1, 2]))
    return "model.lora_rank" in plan and {"model.modules_to_save": modules}


def fake_quantization(rng, plan):
    return {"model.fake_quantization": rng.choice(["weights", "weights-and-activations"])}


def evaluation_batch(rng, plan):
    return "rollout.prompts" not in plan and {"batch.evaluation": rng.choice([1, 8, 64])}


def attends_across_samples(rng, plan):
    may_pack = "batch.mean_length" in plan and plan.get("batch.padding", "packed") == "packed"
    return may_pack and {"batch.padding": "packed", "batch.attends_across_samples": True}


def head_dim(rng, plan):
    return (
        "model.heads" in plan
        and "model.file" not in plan
        and {"model.head_dim": rng.choice([32, 128])}
    )


def latent_attention(rng, plan):
    if plan.get("model.family") != "llama":
        return {}
    widths = {"kv_lora_rank": 128, "qk_nope_head_dim": 64, "qk_rope_head_dim": 32, "v_head_dim": 64}
    keys = {f"model.{key}": width for key, width in widths.items()}
    return keys | {
        "model.q_lora_rank": rng.choice([0, 192]),
        "model.kv_heads": None,
        "model.head_dim": None,
    }


def head_and_loss(rng, plan):
    options = {"tied_embeddings": BOTH, "loss_chunks": [4], "loss_metrics": [1], "dropout": BOTH}
    return "model.heads" in plan and draw_keys(rng, "model", 0.5, **options)


def loss_precision(rng, plan):
    return "model.heads" in plan and {"model.loss_precision": rng.choice(["fp32", "bf16"])}


def padding_mask(rng, plan):
    return plan.get("model.family") == "bert" and {"model.padding_mask": rng.choice(BOTH)}


def routing(rng, plan):
    if "model.experts" not in plan:
        return {}
    options = {"node_limit": [0, 2], "capacity_factor": [1.0, 1.25]}
    if plan["model.layers"] > 1:
        options["dense_layers"] = [1]
    return draw_keys(rng, "model", 0.5, **options)


def frozen_parts(rng, plan):
    options = {"freeze_projector": [True], "freeze_language_model": [True]}
    return plan.get("model.images_per_sample") and draw_keys(rng, "model", 0.6, **options)


def double_quantization(rng, plan):
    keys = {"model.quantization": rng.choice(["nf4", "fp4"]), "model.double_quantization": True}
    return "model.lora_rank" in plan and keys


def quantized_experts(rng, plan):
    return "model.quantization" in plan and {"model.quantize_experts": rng.choice([True, False])}


def frozen_precision(rng, plan):
    keys = {"training.frozen_precision": rng.choice(["fp32", "training"])}
    return "model.lora_rank" in plan and keys


def language_model_alone(_rng, plan):
    return plan.get("model.images_per_sample") == 0 and {"model.load_encoders": False}


def resized_convnet(rng, plan):
    return "model.name" in plan and draw_keys(rng, "model", 0.7, image=[256], thinning=[2])


def length_deviation(rng, plan):
    mean = plan.get("batch.mean_length")
    return mean and {"batch.length_deviation": rng.choice([0, mean // 4])}
