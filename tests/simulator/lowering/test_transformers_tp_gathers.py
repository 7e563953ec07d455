"""Transformers' TP gathers around fused projections, as `simulate validate --library` records."""

import pytest

from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan


def list_widths(name, pattern, recompute="none"):
    """Return the features per token of each such collective in the first block."""
    tables = {
        "model": {"name": name, "layers": 1, "sequence_length": 128},
        "batch": {"global": 4, "micro": 1},
        "parallelism": {"tensor": 2, "recompute": recompute},
        "training": {"library": "hf-fsdp"},
        "cluster": {"gpu": "h100", "gpus_per_node": 8},
    }
    plan = resolve_plan(Plan.from_mapping(tables))
    passes = lower_layer(plan, plan.built_model.first_block, plan.shard_spec)
    items = [
        item
        for group in (*passes.forward, *passes.backward)
        for item in getattr(group, "items", (group,))
    ]
    return [item.num_bytes / (2 * 128) for item in items if getattr(item, "pattern", "") == pattern]


@pytest.mark.parametrize(
    ("name", "widths"),
    [
        ("phi4", [7680, 2 * 17920, 17920, 5120]),
        ("qwen3.5-9b", [8192, 4096, 32, 32, 4096]),
        ("llama3-8b", []),
    ],
)
def test_block_gathers_fused_outputs_and_the_gradients_of_split_inputs(name, widths):
    assert list_widths(name, "all-gather") == widths


@pytest.mark.parametrize(
    ("name", "recompute", "count"),
    [
        ("qwen3.5-9b", "none", 8),
        ("mixtral-8x7b", "none", 4),
        ("gpt-oss-20b", "none", 0),
        ("llama3-8b", "full", 8),
        ("olmo3-7b", "full", 9),
    ],
)
def test_block_all_reduces_once_for_each_sharded_module(name, recompute, count):
    assert len(list_widths(name, "all-reduce", recompute)) == count
