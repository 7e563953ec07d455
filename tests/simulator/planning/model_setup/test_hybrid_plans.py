"""Plans for Mamba-attention hybrids: equal step times in both engines, and rejected ones."""

import json

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from tests.models.attention_layers.test_hybrid_blocks import HYBRID_CONFIG


def _make_plan(folder, **parallelism):
    file = folder / "config.json"
    file.write_text(json.dumps(HYBRID_CONFIG), "utf-8")
    return Plan.from_mapping(
        {
            "model": {"file": str(file), "sequence_length": 256},
            "batch": {"global": 8, "micro": 1},
            "parallelism": parallelism,
            "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": 8, "fabric": "nvlink-4"},
        }
    )


def test_analytical_and_event_step_times_agree_for_a_pipelined_hybrid_model(tmp_path):
    plan = _make_plan(tmp_path, tensor=2, pipeline=2)
    analytical, event = simulate(plan), simulate(plan, engine="event")
    assert analytical.step_time_s == pytest.approx(event.step_time_s)


@pytest.mark.parametrize(
    ("parallelism", "message"),
    [
        ({"context": 8, "context_method": "ulysses"}, "4 heads are not divisible by TP 1 x CP 8"),
        ({"tensor": 8}, "heads = 4 .* not divisible by TP size 8"),
    ],
)
def test_unsupported_parallelism_is_rejected_with_the_reason(tmp_path, parallelism, message):
    with pytest.raises(PlanError, match=message):
        _make_plan(tmp_path, **parallelism)
