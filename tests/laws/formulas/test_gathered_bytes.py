"""With a fixed batch per GPU, gathered bytes do not grow with the GPUs, except by named padding."""

import pytest

from rehearsal import export_plan, simulate
from rehearsal.simulator.output.reporting.plausibility_warnings import MAX_UNREPORTED_PADDING

FSDP1 = {"parallelism.fsdp_version": 1}
LORA = {"model.lora_rank": 8}


def gather(model, library, changes, num_nodes):
    """Return the bytes that a GPU all-gathers in a step, and whether the report names padding."""
    plan = {
        "model": {"name": model, "layers": 2, "sequence_length": 1024},
        "batch": {"global": 8 * num_nodes, "micro": 1},
        "training": {"library": library},
        "parallelism": {"zero": 3, "recompute": "full"},
        "cluster": {"gpu": "h100", "nodes": num_nodes, "gpus_per_node": 8},
    }
    result = simulate(plan, overrides=changes, engine="analytical")
    messages = [row for row in result.to_json()["messages"] if row["op"] == "all-gather"]
    return sum(row["bytes"] * row["count"] for row in messages), "padding adds" in " ".join(
        result.notes
    )


@pytest.mark.parametrize("model", ["mixtral-8x7b", "qwen2.5-0.5b"])
@pytest.mark.parametrize(
    ("library", "changes"),
    [
        *((name, {}) for name in ("hf-fsdp", "torchtitan", "torchtitan-0.4", "deepspeed-0.20")),
        ("hf-fsdp", FSDP1),
        ("hf-fsdp", LORA),
    ],
)
def test_gathered_bytes_grow_only_by_padding_that_the_report_names(model, library, changes):
    (one_node, _), (many_nodes, is_named) = (gather(model, library, changes, n) for n in (1, 32))
    assert is_named == (many_nodes > (1 + MAX_UNREPORTED_PADDING) * one_node)


@pytest.mark.parametrize(
    ("library", "changes", "is_padded"),
    [
        ("torchtitan-0.4", {}, False),
        ("torchtitan-2026-08", {}, False),
        ("hf-fsdp", FSDP1, False),
        ("llm-foundry", {}, False),
        ("hf-fsdp", {}, True),
        ("torchtitan", {}, False),
        ("torchtitan-0.2.2", {}, True),
    ],
)
def test_32_experts_on_128_gpus_are_padded_only_on_dimension_0(library, changes, is_padded):
    changes = changes | {"model.layers": 24, "model.sequence_length": 4096}
    (few, _), (many, is_named) = (gather("gpt-oss-20b", library, changes, n) for n in (4, 16))
    assert is_named == is_padded
    assert many / few == pytest.approx(3.8 if is_padded else 1, rel=0.02)


@pytest.mark.parametrize(("num_nodes", "is_named"), [(4, False), (16, True)])
def test_report_and_export_name_the_release_of_torchtitan_that_pads(num_nodes, is_named):
    plan = {
        "model": {"name": "gpt-oss-20b", "sequence_length": 4096},
        "batch": {"global": 8 * num_nodes, "micro": 1},
        "training": {"library": "torchtitan"},
        "parallelism": {"zero": 3, "recompute": "full"},
        "cluster": {"gpu": "h100", "nodes": num_nodes, "gpus_per_node": 8},
    }
    for text in (" ".join(simulate(plan).notes), export_plan(plan)):
        assert ("to 128 shards, but torchtitan-0.2.2 pads them" in text) == is_named
