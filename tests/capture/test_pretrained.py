"""Captures of transformers and diffusers configs, and against hand-written models."""

import json

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from rehearsal import capture, simulate
from rehearsal.calibration.capture.errors import CaptureError
from tests.capture.real import plan_of

pytestmark = pytest.mark.slow

SMALL = {
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
TEXT = {**SMALL, "num_key_value_heads": 2, "head_dim": 64, "vocab_size": 1024}
TEXT |= {"tie_word_embeddings": False, "max_position_embeddings": 512}
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
VISION = {**SMALL, "image_size": 56, "patch_size": 14}


def captured(config, folder, **options):
    (folder / "config.json").write_text(json.dumps(config))
    return capture(folder, precisions=["bf16"], **options)


@pytest.mark.parametrize(
    ("config", "mesh"),
    [
        ({"model_type": "llama", **TEXT}, {"tensor": 2, "pipeline": 2}),
        ({"model_type": "llama", **TEXT}, {"tensor": 2, "sequence": True}),
        ({"model_type": "llama", **TEXT}, {"context": 2}),
        ({"model_type": "qwen3_moe", **TEXT, **EXPERTS}, {"expert": 4}),
        ({"model_type": "qwen3_moe", **TEXT, **EXPERTS}, {"tensor": 2, "expert": 2}),
    ],
)
def test_a_capture_communicates_as_the_hand_written_model(config, mesh, tmp_path):
    file = captured(config, tmp_path, sequence_length=128).save(tmp_path / "net.json")
    tables = {"parallelism": mesh, "training": {"precision": "bf16"}}
    ours, theirs = (
        simulate(plan_of(each, 3, 2, gpus=4, length=192, **tables))
        for each in (file, tmp_path / "config.json")
    )
    assert ours.ledger == theirs.ledger
    assert ours.memory.states == theirs.memory.states
    assert ours.job.model.forward_flop() == theirs.job.model.forward_flop()


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "vit", **VISION},
        {"model_type": "clip", "text_config": SMALL, "vision_config": VISION},
        {"model_type": "whisper", "encoder_layers": 2, "decoder_layers": 2},
        {
            "model_type": "llava",
            "text_config": {"model_type": "llama", **TEXT},
            "vision_config": {"model_type": "clip_vision_model", **VISION},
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
def test_a_config_is_captured_with_a_loss_and_runs_in_parallel(config, tmp_path):
    if "_class_name" in config:
        pytest.importorskip("diffusers")
    found = captured(config, tmp_path)
    assert (found.model.tokens_per_sample > 1) == (
        "text_config" in config or "decoder_layers" in config
    )
    assert "no loss" not in repr(found)
    assert "cost model" not in repr(found)
    tables = {"parallelism": {"tensor": 2, "pipeline": 2}, "training": {}}
    plan = plan_of(found.save(tmp_path / "net.json"), 3, 2, gpus=4, **tables)
    assert {row.axis for row in simulate(plan).ledger} >= {"tensor", "pipeline"}


def test_remote_code_runs_only_when_it_is_trusted(tmp_path, monkeypatch):
    modules = "transformers.dynamic_module_utils.HF_MODULES_CACHE"
    monkeypatch.setattr(modules, str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    marker = tmp_path / "ran"
    (tmp_path / "own.py").write_text(
        f"open({str(marker)!r}, 'w').close()\n"
        "from transformers import LlamaConfig, LlamaForCausalLM\n"
        "class OwnConfig(LlamaConfig):\n    model_type = 'own'\n"
        "class OwnForCausalLM(LlamaForCausalLM):\n    config_class = OwnConfig\n"
    )
    classes = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnForCausalLM"}
    config = {"model_type": "own", "auto_map": classes, **TEXT}
    with pytest.raises(CaptureError, match="--trust-remote-code"):
        captured(config, tmp_path)
    assert captured({**config, "model_type": "llama"}, tmp_path).model.num_blocks == 2
    assert not marker.exists()
    assert captured(config, tmp_path, trust_remote_code=True).model.num_blocks == 2
    assert marker.exists()
