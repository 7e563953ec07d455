"""Predictions for traced PyTorch modules match their real training steps on the CPU."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import capture, simulate  # noqa: E402
from tests.calibration.capture import modules  # noqa: E402
from tests.calibration.capture.real_step import FLOP_TOLERANCE, make_capture_plan, measure_real_step  # noqa: E402

TORCH_MODULES = (
    *("gpt", "shared_block", "checkpointed", "reentrant", "preference", "resnet"),
    *("unet", "mlp", "linear", "encoder_decoder", "recommender"),
)
HF_MODULES = ["llama", "qwen3_moe", "lora"]


def capture_to_file(name, folder):
    captured = capture(getattr(modules, name), device="cpu", precisions=["fp32"])
    return captured.save(folder / "model.json")


def assert_matches_real_step(name, file, micro_batch, num_microbatches, seq_len=None):
    parameters, flop, peak = measure_real_step(
        getattr(modules, name), micro_batch, seq_len, num_microbatches
    )
    result = simulate(make_capture_plan(file, micro_batch, num_microbatches, seq_len=seq_len))
    model = result.job.model
    assert model.parameters == parameters
    predicted = micro_batch * (model.forward_flop() + model.backward_flop())
    assert predicted == pytest.approx(flop, rel=FLOP_TOLERANCE)
    assert result.memory.allocated == pytest.approx(peak, rel=0.01)


@pytest.mark.parametrize("name", [*TORCH_MODULES, *HF_MODULES])
def test_parameters_flop_and_peak_memory_match_a_real_step_at_untraced_batch_sizes(name, tmp_path):
    file = capture_to_file(name, tmp_path)
    assert_matches_real_step(name, file, micro_batch=1, num_microbatches=1)
    assert_matches_real_step(name, file, micro_batch=5, num_microbatches=2)


@pytest.mark.parametrize("name", ["gpt", "encoder_decoder"])
def test_parameters_flop_and_peak_memory_match_a_real_step_at_an_untraced_length(name, tmp_path):
    assert_matches_real_step(name, capture_to_file(name, tmp_path), 3, 1, seq_len=150)


def test_clip_peak_memory_matches_a_real_step_when_the_text_encoder_dominates(tmp_path):
    peak = measure_real_step(modules.clip, 5, 120)[2]
    plan = make_capture_plan(capture_to_file("clip", tmp_path), 5, seq_len=120)
    assert simulate(plan).memory.allocated == pytest.approx(peak, rel=0.01)


def test_full_recomputation_has_the_peak_memory_of_torch_checkpoint(tmp_path):
    plan = make_capture_plan(
        capture_to_file("gpt", tmp_path), 16, parallelism={"recompute": "full"}
    )
    peak = measure_real_step(modules.checkpointed, 16)[2]
    assert simulate(plan).memory.allocated == pytest.approx(peak, rel=0.02)
