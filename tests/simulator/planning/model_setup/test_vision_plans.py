"""Plans count the encoder of a vision-language model, or say that they leave it out."""

import json

import pytest

from rehearsal import scale, simulate
from rehearsal.models.catalogue import create_model
from rehearsal.models.transformer_layers.vision_shape import VisionInput
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.exporting.exporter import export_plan
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.output.reporting.summary import format_summary
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sample_lengths import samples_per_sequence
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.prediction.resolve import resolve_plan

TABLES = {
    "model": {"name": "qwen2.5-vl-7b", "sequence_length": 2048},
    "batch": {"global": 8, "micro": 1},
    "parallelism": {"recompute": "none"},
    "training": {"library": "hf-fsdp"},
    "cluster": {"gpu": "h200", "gpus_per_node": 8},
}
IMAGE = {"model.images_per_sample": 1, "model.image_pixels": 1024 * 28**2}
FROZEN = IMAGE | {"model.freeze_vision_encoder": True}
TEXT_ONLY = {"model.load_encoders": False}
VISION_PARAMETERS = 676_550_144


def make_plan(changes):
    return Plan.from_mapping(TABLES).replace(changes)


def predict(changes):
    return simulate(make_plan(changes))


def count_block_flop(changes, kind="F"):
    plan = resolve_plan(make_plan(changes))
    block = next(layer for layer in plan.built_model.layers if layer.is_vision_block)
    items = lower_layer(plan, block, plan.timing_shard_spec).items(kind)
    return sum(getattr(item, "flop", 0) for item in items)


@pytest.mark.parametrize(
    ("name", "pixels", "tokens"),
    [
        ("qwen2.5-vl-7b", 896**2, 1024),
        ("qwen3-vl-8b", 1024**2, 1024),
        ("gemma3-4b", 10**7, 256),
        ("llava1.5-7b", 1, 576),
        ("internvl3-2b", 448**2, 256),
        ("internvl3-2b", 896**2, 5 * 256),
        ("internvl3-2b", 10**8, 10 * 256),  # a square
        ("internvl3-2b", 640 * 480, 13 * 256),
    ],
)
def test_tokens_of_an_image(name, pixels, tokens):
    assert VisionInput(create_model(name).shape.vision, 1, pixels).tokens == tokens


INTERNVL = {"model.name": "internvl3-1b", "model.images_per_sample": 1}


def test_report_states_the_aspect_ratio_that_gives_the_tiles():
    photo = INTERNVL | {"model.image_pixels": 640 * 480, "model.sequence_length": 4096}
    summary = format_summary(predict(photo))
    assert "3,328 of the 4,096 tokens" in summary
    assert "tiles per image: 13, assuming a 4:3 photo" in summary


@pytest.mark.parametrize(
    ("changes", "tokens"),
    [
        ({}, 5 * 256),
        ({"model.image_tiles": 7, "model.image_pixels": 640 * 480}, 7 * 256),
        ({"model.image_tiles": 3, "model.name": "gemma3-4b"}, 3 * 256),
    ],
)
def test_tiles_of_an_image(changes, tokens):
    assert make_plan(INTERNVL | changes).build_model().vision.tokens == tokens


def test_both_formats_of_internvl_have_the_same_parameters(tmp_path):
    text = {"model_type": "llama", "hidden_size": 64, "num_attention_heads": 2}
    original = {"qkv_bias": True, "qk_normalization": True}
    converted = {"attention_bias": True, "use_qk_norm": True, "norm_type": "rms_norm"}

    def count(**config):
        file = tmp_path / f"{config['model_type']}.json"
        file.write_text(json.dumps(config))
        section = ModelSection(file=str(file), sequence_length=2048, images_per_sample=1)
        return build_model(section).parameters

    expected = count(model_type="internvl", text_config=text, vision_config=converted)
    assert count(model_type="internvl_chat", llm_config=text, vision_config=original) == expected


def test_report_counts_the_encoder():
    assert "676,550,144 parameters, loaded but not run" in format_summary(predict({}))
    result = predict(IMAGE)
    assert "4,096 patches, 1,024 of the 2,048 tokens" in format_summary(result)
    vision = result.to_json()["vision"]
    assert vision["parameters"] == VISION_PARAMETERS
    assert 1 / (1 - vision["flop_share"]) == pytest.approx(1.18, abs=0.01)


@pytest.mark.parametrize("changes", [{}, {"model.images_per_sample": 0}])
def test_encoder_without_images_costs_only_its_weights(changes):
    text, idle = predict(TEXT_ONLY), predict(changes)
    assert idle.step_time_s == pytest.approx(text.step_time_s)
    assert idle.memory.states - text.memory.states == pytest.approx(2 * VISION_PARAMETERS / 8)


@pytest.mark.parametrize(("name", "parameters"), [("gemma4-31b", 0.55e9), ("llama4-scout", 0.81e9)])
def test_encoder_that_no_plan_can_run_is_loaded_too(name, parameters):
    model = {"model.name": name, "model.lora_rank": 8}
    text, idle = predict(model | TEXT_ONLY), predict(model)
    assert idle.step_time_s == pytest.approx(text.step_time_s)
    assert idle.memory.states - text.memory.states == pytest.approx(2 * parameters / 8, rel=0.01)
    assert "loaded but not run" in format_summary(idle)


def test_idle_encoder_decides_the_verdict_of_a_sweep():
    plan = Plan(model="internvl3-38b", lora_rank=8, sequence_length=512, global_=1, device="h100")
    rows = scale(plan.replace(recompute="full"), {"load_encoders": [False, True]}).rows
    assert rows[1]["memory_peak_bytes"] - rows[0]["memory_peak_bytes"] > 2 * 5.6e9
    assert rows[0]["fits"] == "yes" != rows[1]["fits"]


def test_idle_encoder_is_an_assumption_and_no_frozen_part_of_the_heading():
    result = predict({"model.name": "qwen3.5-35b-a3b"})
    assumed = {each.key: each.value for each in result.assumptions}
    assert assumed["model.load_encoders"] is True
    assert "active per token" in result.text().splitlines()[0]


def test_images_need_a_loaded_encoder():
    with pytest.raises(PlanError, match="images need the vision encoder"):
        make_plan(IMAGE | TEXT_ONLY)


def test_freezing_more_saves_time_and_memory():
    projector_only = FROZEN | {"model.freeze_language_model": True}
    least, frozen, trained = map(predict, (projector_only, FROZEN, IMAGE))
    assert least.step_time_s < frozen.step_time_s < trained.step_time_s
    assert least.memory_peak_bytes < frozen.memory_peak_bytes < trained.memory_peak_bytes


@pytest.mark.parametrize(
    ("changes", "ratio"),
    [
        ({"parallelism.tensor": 2}, 1),
        ({"parallelism.tensor": 2, "training.library": "megatron-lm"}, 1 / 2),
        ({"parallelism.context": 2}, 1),
        ({"batch.mean_length": 1100}, 1),
        ({"batch.mean_length": 1024, "batch.length_deviation": 0, "batch.padding": "packed"}, 2),
        ({"training.objective": "dpo"}, 2),
        ({"model.images_per_sample": 2}, 2),
    ],
)
def test_encoder_work_on_one_gpu(changes, ratio):
    assert count_block_flop(IMAGE | changes) == pytest.approx(ratio * count_block_flop(IMAGE))


@pytest.mark.parametrize("library", ["hf-ddp-5", "hf-fsdp", "deepspeed"])
def test_frozen_encoder_runs_backward_only_under_the_checkpointing_of_transformers(library):
    checkpointed = FROZEN | {"parallelism.recompute": "full", "training.library": library}
    assert count_block_flop(checkpointed | {"training.tool": "ms-swift"}, "B") > 0
    assert count_block_flop(checkpointed, "B") > 0
    assert count_block_flop(checkpointed | {"parallelism.recompute": "none"}, "B") == 0
    assert count_block_flop(checkpointed | {"training.tool": "llama-factory"}, "B") == 0


def test_balanced_pipeline_moves_blocks_off_the_stage_with_the_encoder():
    pipeline = {"parallelism.pipeline": 2, "parallelism.balance": "time", "training.library": None}
    first_stage = predict(pipeline | IMAGE).job.layers_per_stage[0]
    assert first_stage < predict(pipeline).job.layers_per_stage[0]


def test_reference_model_holds_the_frozen_encoder_too():
    supervised, dpo = predict(FROZEN), predict(FROZEN | {"training.objective": "dpo"})
    # Under FSDP, TRL loads it in fp32, like the policy.
    assert dpo.memory.weights - supervised.memory.weights == pytest.approx(4 * 8_292_166_656 / 8)


def test_rl_encodes_images_in_generation_and_once_for_each_packed_sample():
    rollout = {"prompts": 16, "samples_per_prompt": 4, "prompt_length": 1100}
    rollout |= {"response_length": 900, "max_response_length": 7000}
    rl = {f"rollout.{key}": value for key, value in rollout.items()}
    rl |= {"training.objective": "grpo", "batch.global": 64, "batch.micro": None}
    rl |= {"model.sequence_length": 8192}
    text, images = predict(rl | TEXT_ONLY).rollout, predict(rl | IMAGE).rollout
    extra_bytes = images.generators.weight_bytes - text.generators.weight_bytes
    assert extra_bytes == 2 * VISION_PARAMETERS
    assert images.generators.costs.time_prefill(1100) > text.generators.costs.time_prefill(1100)
    update = images.update.job.resolved
    num_samples = update.batch.global_ * samples_per_sequence(update.batch, update.built_model)
    assert num_samples == pytest.approx(64, rel=0.1)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model.images_per_sample": 3}, "3 x 1,024 image tokens exceed the sequence length"),
        ({"model.image_tiles": 2}, "reads images whole"),
        (INTERNVL | {"model.image_tiles": 9}, "1 x 2,304 image tokens exceed"),
        ({"model.name": "llama3-8b"}, "has no supported vision encoder"),
        ({"batch.mean_length": 500}, "below the 1,024 image tokens"),
        ({"model.freeze_projector": True, "model.freeze_language_model": True}, "nothing to train"),
    ],
)
def test_impossible_settings_are_errors(changes, message):
    with pytest.raises(PlanError, match=message):
        make_plan(FROZEN | changes)


def test_export_lists_the_image_settings_or_rejects_them():
    assert "model.freeze_vision_encoder = true" in export_plan(make_plan(FROZEN), "accelerate")
    with pytest.raises(PlanError, match="builds no vision encoder"):
        export_plan(make_plan(FROZEN), "transformers")
