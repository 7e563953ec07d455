"""With any features, a scaled model predicts as its dimensions do if they are written out."""

import pytest

from rehearsal import simulate
from rehearsal.simulator.planning.variants import list_scaled_dimensions
from tests.oracles.plan_generator import draw_plan_with
from tests.oracles.simulator_access import load


@pytest.mark.parametrize("feature", ["lora", "experts", "vision", "zero", "objective"])
def test_a_scaled_model_equals_its_written_dimensions(feature):
    drawn = (draw_plan_with([feature], seed) for seed in range(50))
    keys = next(each[0] for each in drawn if each and _can_grow(each[0]))
    original = load(keys)
    size = 2 * simulate(original).parameters
    scaled = original.replace(parameters=size)
    result = simulate(scaled)
    written = simulate(scaled.replace(list_scaled_dimensions(scaled)))
    assert result.parameters == written.parameters == pytest.approx(size, rel=0.02)
    assert result.step_time_s == written.step_time_s
    assert result.memory_peak_bytes == written.memory_peak_bytes


def _can_grow(keys):
    """Whether a plan has a transformer, and a layout that suits any depth and number of heads."""
    fixing = ("tensor", "pipeline", "context", "layers")
    has_layout = any(f"parallelism.{name}" in keys for name in fixing)
    return "model.heads" in keys and "model.decoder_length" not in keys and not has_layout
