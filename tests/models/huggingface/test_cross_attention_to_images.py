"""Llama 3.2 Vision, whose language model attends to the images, against transformers."""

import pytest

from rehearsal import Plan, simulate

LENGTH = 32
TILE_SIZE = 112


def make_plan(model):
    tables = {
        "model": model,
        "batch": {"micro": 1, "global": 1},
        "training": {"library": "hf-ddp-5"},
        "parallelism": {"recompute": "full"},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 1},
    }
    return Plan.from_mapping(tables)


@pytest.mark.extras
@pytest.mark.parametrize("num_images", [0, 1, 2])
def test_parameters_and_flops_are_those_of_transformers(tmp_path, num_images):
    transformers = pytest.importorskip("transformers")
    torch = pytest.importorskip("torch")
    flop_counter = pytest.importorskip("torch.utils.flop_counter")
    text = {"hidden_size": 256, "intermediate_size": 512, "vocab_size": 512, "pad_token_id": 0}
    text |= {"num_hidden_layers": 4, "cross_attention_layers": [1, 3]}
    text |= {"num_attention_heads": 4, "num_key_value_heads": 2}
    vision = {"hidden_size": 64, "intermediate_size": 256, "attention_heads": 4}
    vision |= {"num_hidden_layers": 2, "num_global_layers": 1, "image_size": TILE_SIZE}
    vision |= {"intermediate_layers_indices": [0], "vision_output_dim": 128}
    config = transformers.MllamaConfig(text_config=text, vision_config=vision)
    (tmp_path / "config.json").write_text(config.to_json_string(use_diff=False))
    reference = transformers.MllamaForConditionalGeneration._from_config(
        config, attn_implementation="eager"
    )
    inputs = {"input_ids": torch.ones(1, LENGTH, dtype=torch.long), "use_cache": False}
    if num_images:
        inputs["pixel_values"] = torch.zeros(1, num_images, 4, 3, TILE_SIZE, TILE_SIZE)
        inputs["aspect_ratio_ids"] = torch.ones(1, num_images, dtype=torch.long)
        inputs["aspect_ratio_mask"] = torch.ones(1, num_images, 4, dtype=torch.long)
    with flop_counter.FlopCounterMode(display=False) as counter, torch.no_grad():
        reference(**inputs)

    section = {"file": str(tmp_path), "sequence_length": LENGTH, "attention": "materialized"}
    model = make_plan(section | {"images_per_sample": num_images}).build_model()

    # Not modelled: 8 extra rows of the embedding, gates and the norms of cross-attention.
    num_parameters = sum(p.numel() for p in reference.parameters())
    assert model.parameters + model.frozen_parameters == pytest.approx(num_parameters, rel=1e-3)
    vision_flop = sum(
        sum(counts.values())
        for module, counts in counter.get_flop_counts().items()
        if module.endswith((".vision_model", ".multi_modal_projector"))
    )
    language_flop = sum(layer.forward_flop() for layer in model.layers if not layer.is_vision)
    assert language_flop == pytest.approx(counter.get_total_flops() - vision_flop, rel=1e-3)
    # Transformers pads each tile's 65 patches to 72, and the real model's 1,601 to 1,608.
    assert model.forward_flop() - language_flop == pytest.approx(vision_flop, rel=0.13)


def test_image_takes_one_token_and_text_alone_skips_its_layers():
    section = {"name": "llama3.2-11b-vision", "sequence_length": 512, "lora_rank": 8}
    text = simulate(make_plan(section))
    plan = make_plan(section | {"images_per_sample": 1})
    model = plan.build_model()

    assert (model.vision.tokens, model.vision.embeddings) == (1, 4 * 1601)
    assert model.frozen_parameters == pytest.approx(10.67e9, rel=1e-3)
    assert simulate(plan).step_time_s > 1.5 * text.step_time_s
