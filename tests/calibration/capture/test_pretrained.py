"""Captures of transformers and diffusers configs, compared with built-in models."""

import json

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from rehearsal import capture, simulate
from rehearsal.calibration.capture.errors import CaptureError
from tests.calibration.capture.real_step import FLOP_TOLERANCE, make_capture_plan

SMALL_CONFIG = {
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
TEXT_CONFIG = {**SMALL_CONFIG, "num_key_value_heads": 2, "head_dim": 64, "vocab_size": 1024}
TEXT_CONFIG |= {"tie_word_embeddings": False, "max_position_embeddings": 512}
MOE_CONFIG = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
VISION_CONFIG = {**SMALL_CONFIG, "image_size": 56, "patch_size": 14}


def capture_config(config, folder, **options):
    (folder / "config.json").write_text(json.dumps(config))
    return capture(folder, precisions=["bf16"], **options)


@pytest.mark.parametrize(
    ("config", "parallelism"),
    [
        ({"model_type": "llama", **TEXT_CONFIG}, {"tensor": 2, "pipeline": 2}),
        ({"model_type": "llama", **TEXT_CONFIG}, {"tensor": 2, "sequence": True}),
        ({"model_type": "llama", **TEXT_CONFIG}, {"context": 2}),
        ({"model_type": "qwen3_moe", **TEXT_CONFIG, **MOE_CONFIG}, {"expert": 4}),
        ({"model_type": "qwen3_moe", **TEXT_CONFIG, **MOE_CONFIG}, {"tensor": 2, "expert": 2}),
    ],
)
def test_traced_model_has_the_same_collectives_as_the_built_in_model(config, parallelism, tmp_path):
    file = capture_config(config, tmp_path, sequence_length=128).save(tmp_path / "net.json")
    sections = {"parallelism": parallelism, "training": {"precision": "bf16"}}
    captured, built_in = (
        simulate(make_capture_plan(model_file, 3, 2, gpus=4, seq_len=192, **sections))
        for model_file in (file, tmp_path / "config.json")
    )
    assert captured.ledger == built_in.ledger
    assert captured.memory.states == built_in.memory.states
    flop = built_in.job.model.forward_flop()
    assert captured.job.model.forward_flop() == pytest.approx(flop, rel=FLOP_TOLERANCE)


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "vit", **VISION_CONFIG},
        {"model_type": "clip", "text_config": SMALL_CONFIG, "vision_config": VISION_CONFIG},
        {"model_type": "whisper", "encoder_layers": 2, "decoder_layers": 2},
        {
            "model_type": "llava",
            "text_config": {"model_type": "llama", **TEXT_CONFIG},
            "vision_config": {"model_type": "clip_vision_model", **VISION_CONFIG},
            "image_token_index": 1000,
        },
        {"_class_name": "DiTTransformer2DModel", "num_layers": 2},
        {
            "_class_name": "UNet2DConditionModel",
            "block_out_channels": [32, 64],
            "down_block_types": ["CrossAttnDownBlock2D", "DownBlock2D"],
            "up_block_types": ["UpBlock2D", "CrossAttnUpBlock2D"],
            "layers_per_block": 1,
        },
    ],
    ids=lambda config: next(iter(config.values())),
)
def test_traced_hugging_face_config_has_a_loss_and_supports_tp_and_pp(config, tmp_path):
    if "_class_name" in config:
        pytest.importorskip("diffusers")
    captured = capture_config(config, tmp_path)
    assert (captured.model.tokens_per_sample > 1) == (
        "text_config" in config or "decoder_layers" in config
    )
    assert "no loss" not in repr(captured)
    assert "cost model" not in repr(captured)
    sections = {"parallelism": {"tensor": 2, "pipeline": 2}, "training": {}}
    plan = make_capture_plan(captured.save(tmp_path / "net.json"), 3, 2, gpus=4, **sections)
    assert {row.axis for row in simulate(plan).ledger} >= {"tensor", "pipeline"}


def test_remote_code_runs_only_when_it_is_trusted(tmp_path, monkeypatch):
    cache_attribute = "transformers.dynamic_module_utils.HF_MODULES_CACHE"
    monkeypatch.setattr(cache_attribute, str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    marker = tmp_path / "ran"
    (tmp_path / "own.py").write_text(
        f"open({str(marker)!r}, 'w').close()\n"
        "from transformers import LlamaConfig, LlamaForCausalLM\n"
        "class OwnConfig(LlamaConfig):\n    model_type = 'own'\n"
        "class OwnForCausalLM(LlamaForCausalLM):\n    config_class = OwnConfig\n"
    )
    auto_map = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnForCausalLM"}
    config = {"model_type": "own", "auto_map": auto_map, **TEXT_CONFIG}
    with pytest.raises(CaptureError, match="--trust-remote-code"):
        capture_config(config, tmp_path)
    assert capture_config({**config, "model_type": "llama"}, tmp_path).model.num_blocks == 2
    assert not marker.exists()
    assert capture_config(config, tmp_path, trust_remote_code=True).model.num_blocks == 2
    assert marker.exists()
