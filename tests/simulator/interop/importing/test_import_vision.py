"""Imports of LLaVA's own training script, and of the tiles of InternVL."""

import pytest

from tests.simulator.interop.importing.helpers import has_warning, import_files

LLAVA = (
    "deepspeed --num_gpus 8 llava/train/train_mem.py --model_name_or_path {} --bf16 True"
    " --vision_tower openai/clip-vit-large-patch14-336 --mm_projector_type mlp2x_gelu"
    " --mm_vision_select_layer -2 --image_aspect_ratio pad --version v1 --model_max_length 2048"
    " --per_device_train_batch_size 16 {}"
)
SWIFT = "swift sft --model OpenGVLab/InternVL3-1B"
FACTORY = "llamafactory-cli train --model_name_or_path OpenGVLab/InternVL3-1B-hf"


def import_command(folder, command):
    return import_files(folder, {"train.sh": command})


def count_trained(plan):
    """Return the millions of trained parameters in the encoder, projector and language model."""
    layers = plan.build_model().layers
    return tuple(
        round(sum(layer.parameters for layer in layers if layer.part == part) / 1e6)
        for part in ("encoder", "projector", "language")
    )


@pytest.mark.parametrize(
    ("model", "options", "trained"),
    [
        ("/ckpt/vicuna-13b-v1.5", "--tune_mm_mlp_adapter True", (0, 31, 0)),
        ("/ckpt/vicuna-7b-v1.5", "--tune_mm_mlp_adapter True --lora_enable True", (0, 21, 0)),
        ("/ckpt/vicuna-7b-v1.5", "--tune_mm_mlp_adapter False", (0, 21, 6739)),
        ("/ckpt/vicuna-7b-v1.5", "--freeze_mm_mlp_adapter True", (0, 0, 6739)),
        ("/ckpt/vicuna-7b-v1.5", "--lora_enable True --freeze_backbone True", (0, 21, 160)),
        ("/ckpt/llava-v1.5-13b", "--lora_enable True --lora_r 128", (0, 31, 501)),
        ("lmsys/vicuna-7b-v1.5", "--freeze_backbone True", (0, 21, 0)),
    ],
)
def test_llava_trains_the_parts_that_its_options_select(tmp_path, model, options, trained):
    result = import_command(tmp_path, LLAVA.format(model, options))
    assert count_trained(result.plan) == trained
    assert result.plan.build_model().vision.tokens == 576
    assert not has_warning(result, "not recognized")


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("--vision_tower google/siglip-so400m-patch14-384", "vision_tower"),
        ("--mm_projector_type linear", "mm_projector_type"),
        ("--image_aspect_ratio anyres", "anyres"),
        ("--model_name_or_path llama3-8b", "vision_tower"),
    ],
)
def test_other_parts_of_llava_get_a_warning(tmp_path, options, warning):
    assert has_warning(import_command(tmp_path, LLAVA.format("llama2-7b", options)), warning)


@pytest.mark.parametrize(
    ("command", "tiles"),
    [
        (FACTORY, 1),
        (f"{FACTORY} --crop_to_patches true", 13),
        (f"{FACTORY} --crop_to_patches true --cutoff_len 2048", 4),
        (f"MAX_NUM=6 {SWIFT}", 7),
        (f"MAX_NUM=1 {SWIFT}", 1),
        (f"{SWIFT} --model_kwargs '{{\"max_num\":4}}'", 5),
        (f"MAX_NUM=1 {SWIFT}-hf", 5),
        ("torchrun tune.py --model_name_or_path internvl3-1b --max_dynamic_patch 6", 7),
    ],
)
def test_tiles_follow_the_options_of_the_tool(tmp_path, command, tiles):
    result = import_command(tmp_path, command)
    assert result.plan.build_model().vision.tokens == 256 * tiles
    assert not has_warning(result, "not recognized")
