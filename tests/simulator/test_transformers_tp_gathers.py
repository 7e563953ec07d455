"""Transformers' TP gathers around fused projections, as `simulate validate --library` records."""

import pytest

from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan


@pytest.mark.parametrize(
    ("name", "widths"), [("phi4", [7680, 2 * 17920, 17920, 5120]), ("llama3-8b", [])]
)
def test_block_gathers_fused_outputs_and_the_gradients_of_split_inputs(name, widths):
    tables = {
        "model": {"name": name, "layers": 1, "sequence_length": 128},
        "batch": {"global": 4, "micro": 1},
        "parallelism": {"tensor": 2, "recompute": "none"},
        "training": {"library": "hf-fsdp"},
        "cluster": {"gpu": "h100", "gpus_per_node": 8},
    }
    plan = resolve_plan(Plan.from_mapping(tables))
    passes = lower_layer(plan, plan.built_model.first_block, plan.shard_spec)
    items = (*passes.forward, *passes.backward)
    gathers = [item for item in items if getattr(item, "pattern", None) == "all-gather"]
    assert [gather.num_bytes / (2 * 128) for gather in gathers] == widths
