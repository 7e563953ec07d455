"""Vision-language plans match the modules of transformers and the adapters of PEFT."""

import json
from dataclasses import replace

import pytest

pytest.importorskip("transformers")

import torch
import transformers

from benchmarks.libraries.vision_language import compare_step
from rehearsal.models.built_in.open_weight_models import build_config
from rehearsal.models.catalogue import create_model
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.model import ModelSection

DENSE = ("qwen2-vl-2b", "qwen2.5-vl-7b", "qwen3-vl-8b", "qwen3.5-4b", "gemma3-4b", "internvl3-2b")


def build_module(config):
    with torch.device("meta"):
        return transformers.AutoModelForImageTextToText.from_config(
            transformers.AutoConfig.for_model(**config)
        )


def count_parameters(**keys):
    model = build_model(ModelSection(images_per_sample=1, sequence_length=2048, **keys))
    return model.parameters, model.parameters + model.frozen_parameters


@pytest.mark.parametrize("name", [*DENSE, "llava1.5-7b", "qwen3-vl-30b-a3b", "qwen3.5-35b-a3b"])
def test_parameters_equal_those_of_transformers(name):
    assert count_parameters(name=name)[1] == build_module(build_config(name)).num_parameters()


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("internvl3-2b", {"vision_config": {"norm_type": "rms_norm", "use_qk_norm": True}}),
        ("llava1.5-7b", {"vision_config": {"model_type": "siglip_vision_model"}}),
        ("llava1.5-7b", {"vision_feature_layer": [3, -2], "multimodal_projector_bias": False}),
    ],
)
def test_parameters_of_other_encoders_equal_those_of_transformers(name, changes, tmp_path):
    config, file = build_config(name) | changes, tmp_path / "config.json"
    file.write_text(json.dumps(config))
    assert count_parameters(file=str(file))[1] == build_module(config).num_parameters()


@pytest.mark.parametrize(
    ("name", "targets"),
    [
        *((name, "all-linear") for name in ("qwen2.5-vl-3b", "qwen3-vl-2b", "internvl3-2b")),
        *((name, ["q_proj", "o_proj", "up_proj"]) for name in ("gemma3-4b", "qwen3.5-4b")),
    ],
)
def test_adapters_equal_those_of_peft(name, targets):
    peft = pytest.importorskip("peft")
    lora = peft.LoraConfig(r=8, target_modules=targets)
    module = peft.get_peft_model(build_module(build_config(name)), lora)
    counts = count_parameters(name=name, lora_rank=8, lora_targets=targets)
    assert counts == module.get_nb_trainable_parameters()


@pytest.mark.parametrize(
    ("model_type", "is_frozen", "recompute"),
    [
        ("qwen2_5_vl", False, "none"),
        ("qwen2_5_vl", True, "none"),
        ("qwen2_5_vl", True, "full"),
        ("gemma3", False, "none"),
        ("gemma3", True, "none"),
    ],
)
def test_flop_and_peak_tensors_match_a_real_step(model_type, is_frozen, recompute):
    errors = compare_step(model_type, is_frozen=is_frozen, recompute=recompute)
    assert abs(errors.flop) < 0.02
    assert abs(errors.peak) < 0.05


SIZES = [(side, side) for side in (224, 448, 640, 768, 1024, 2048)]
SIZES += [(240, 320), (480, 640), (768, 1024), (1200, 1600), (3024, 4032)]


@pytest.mark.parametrize("max_tiles", [1, 4, 6, 12, 24, 48])
def test_tiles_equal_those_of_the_image_processor(max_tiles):
    encoder = replace(create_model("internvl3-1b").shape.vision, max_tiles=max_tiles)
    processor = transformers.GotOcr2ImageProcessorPil(size={"height": 448, "width": 448})
    options = {"crop_to_patches": True, "max_patches": max_tiles}
    expected = [processor.get_number_of_image_patches(*size, options) for size in SIZES]
    assert [encoder.count_tiles(height * width) for height, width in SIZES] == expected
