"""A library's record says which layouts it can launch."""

import json
from pathlib import Path
from typing import get_args

import pytest

from rehearsal import Plan
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.planning.libraries import LIBRARIES, unsupported
from rehearsal.simulator.planning.libraries.support import FEATURES
from rehearsal.simulator.planning.tables.index import ParallelismSection
from rehearsal.simulator.planning.tables.value_types import Library

INTERLEAVED = {"pipeline": 2, "schedule": "interleaved", "virtual_stages": 2}
FIRST_TWO = [{"match": "block", "stage_blocks": ":2", "recompute": "full"}]
EVERY_SECOND = [{"match": "block", "blocks": "::2", "recompute": "full"}]


def plan_of(library, model="llama3-8b", **layout):
    return Plan.from_mapping(
        {
            "model": {"name": model},
            "batch": {"global": 256, "micro": 1},
            "parallelism": layout,
            "training": {"library": library} if library else {},
            "cluster": {"device": "h100", "nodes": 4, "devices_per_node": 8},
        }
    )


def keys_of(plan):
    return [fault.key.removeprefix("parallelism.") for fault in unsupported(plan)]


@pytest.mark.parametrize("library", get_args(Library))
def test_every_library_can_launch_its_own_defaults(library):
    support = LIBRARIES[library].support

    assert unsupported(plan_of(library)) == []
    assert set(support.features) <= FEATURES.keys()
    assert support.version
    assert support.source


def test_features_are_keys_of_the_layout():
    assert FEATURES.keys() <= ParallelismSection.model_fields.keys()


def test_a_plan_without_a_library_is_unrestricted():
    assert unsupported(plan_of(None, pipeline=4, zero=2, schedule="zb-h1")) == []


@pytest.mark.parametrize(
    ("library", "layout", "keys"),
    [
        ("hf-fsdp", {"pipeline": 2, "schedule": "zb-h1"}, ["pipeline"]),
        ("hf-fsdp", {"shard": 8, "context": 2}, []),
        ("ddp", {"tensor": 2, "zero": 3}, ["tensor", "zero"]),
        ("deepspeed", {"pipeline": 4, "tensor": 2}, []),
        ("deepspeed", {"pipeline": 4, "zero": 3}, ["zero"]),
        ("deepspeed", INTERLEAVED, ["schedule"]),
        ("deepspeed", {"pipeline": 2, "stages": [17, 15]}, ["stages"]),
        ("megatron-lm", {"tensor": 2, "context": 2, **INTERLEAVED}, []),
        ("megatron-lm", {"pipeline": 4, "schedule": "zb-h1"}, ["schedule"]),
        ("megatron-lm", {**INTERLEAVED, "overlap_sends": False}, ["overlap_sends"]),
        ("megatron-lm", {"zero": 1, "overlap_gather": True}, ["overlap_gather"]),
        ("megatron-lm", {"recompute": "operators"}, ["recompute"]),
        ("nemo", {"pipeline": 2, "layers": FIRST_TWO}, []),
        ("nemo", {"pipeline": 2, "layers": EVERY_SECOND}, ["layers"]),
        ("torchtitan", {"recompute": "none", "layers": EVERY_SECOND}, []),
        ("torchtitan", {"pipeline": 2, "schedule": "zb-v"}, []),
        ("torchtitan", {"pipeline": 2, "schedule": "dualpipe"}, ["schedule"]),
        ("torchtitan", {"zero": 1}, ["zero"]),
        ("torchtitan", {"zero": 0}, []),
        ("torchtitan", {"zero": 0, "tensor": 2}, ["zero"]),
        ("torchtitan", {"tensor": 2, "async_tensor": True}, ["async_tensor"]),
        ("torchtitan-compiled", {"tensor": 2, "async_tensor": True}, []),
        ("torchtitan", {"tensor": 2, "sequence": False}, ["sequence"]),
        ("torchtitan-2026-08", {"tensor": 2, "sequence": False}, []),
        ("fms-fsdp", {"shard": 16}, ["shard"]),
    ],
)
def test_unsupported_names_the_keys(library, layout, keys):
    assert keys_of(plan_of(library, **layout)) == keys


def test_megatron_needs_sequence_parallelism_for_experts_only():
    assert keys_of(plan_of("megatron-lm", tensor=2)) == []
    assert keys_of(plan_of("megatron-lm", "mixtral-8x7b", tensor=2)) == ["sequence"]


def test_an_unsupported_layout_is_predicted_with_a_warning(tmp_path, capsys):
    path = tmp_path / "plan.toml"
    layout = {"tensor": 2, "pipeline": 4, "zero": 2, "schedule": "zb-h1"}
    path.write_text(plan_of("deepspeed", "llama2-13b", **layout).dump())
    expected = [
        "deepspeed does not support the zb-h1 schedule",
        "deepspeed does not support ZeRO stage 2 or 3 with pipeline parallelism",
    ]

    assert run_command([str(path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert run_command([str(path), "--json"]) == 0
    notes = json.loads(capsys.readouterr().out)["notes"]

    for text in expected:
        assert any("WARNING" in line and text in line for line in lines)
        assert any(text in note for note in notes)


def support_row(library):
    support = LIBRARIES[library].support
    cells = (support.features, support.schedules, support.zero, support.recompute)
    listed = (", ".join(map(str, cell)) or "none" for cell in cells)
    return f"| `{library}` | {' | '.join(listed)} | {support.version} |"


def test_the_manual_lists_what_each_library_supports():
    page = (Path(__file__).parents[2] / "docs" / "libraries.md").read_text("utf-8")

    rows = {LIBRARIES[name].support.source for name in LIBRARIES if support_row(name) in page}

    assert rows == {record.support.source for record in LIBRARIES.values()}
    assert support_row("hf-ddp") in page
    assert support_row("hf-fsdp") in page
