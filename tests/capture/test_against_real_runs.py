"""Captured modules against their real training steps on the CPU."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import capture, simulate  # noqa: E402
from tests.capture import modules  # noqa: E402
from tests.capture.real import measured, plan_of  # noqa: E402

PLAIN = (
    *("gpt", "shared_block", "checkpointed", "reentrant", "preference", "resnet"),
    *("unet", "mlp", "linear", "encoder_decoder", "recommender"),
)
PRETRAINED = [pytest.param(name, marks=pytest.mark.slow) for name in ("llama", "qwen3_moe", "lora")]


def captured(name, folder):
    found = capture(getattr(modules, name), device="cpu", precisions=["fp32"])
    return found.save(folder / "model.json")


def assert_equal_to_real(name, file, micro, passes, length=None):
    parameters, flop, peak = measured(getattr(modules, name), micro, length, passes)
    result = simulate(plan_of(file, micro, passes, length=length))
    model = result.job.model
    assert model.parameters == parameters
    predicted = micro * (model.forward_flop() + model.backward_flop())
    assert predicted == pytest.approx(flop, rel=1e-12)
    assert result.memory.allocated == pytest.approx(peak, rel=0.01)


@pytest.mark.parametrize("name", [*PLAIN, *PRETRAINED])
def test_parameters_flop_and_peak_memory_at_micro_batches_that_were_not_captured(name, tmp_path):
    file = captured(name, tmp_path)
    assert_equal_to_real(name, file, micro=1, passes=1)
    assert_equal_to_real(name, file, micro=5, passes=2)


@pytest.mark.parametrize("name", ["gpt", "encoder_decoder"])
def test_a_sequence_length_that_was_not_captured(name, tmp_path):
    assert_equal_to_real(name, captured(name, tmp_path), 3, 1, length=150)


@pytest.mark.slow
def test_peak_memory_of_clip_where_the_text_tower_dominates(tmp_path):
    peak = measured(modules.clip, 5, 120)[2]
    plan = plan_of(captured("clip", tmp_path), 5, length=120)
    assert simulate(plan).memory.allocated == pytest.approx(peak, rel=0.01)


def test_full_recomputation_takes_what_torch_checkpoint_takes(tmp_path):
    plan = plan_of(captured("gpt", tmp_path), 16, parallelism={"recompute": "full"})
    peak = measured(modules.checkpointed, 16)[2]
    assert simulate(plan).memory.allocated == pytest.approx(peak, rel=0.02)
