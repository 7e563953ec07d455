"""Plans are checked against the parallel layouts that each training library supports."""

import json

import pytest

from rehearsal import Plan, catalog
from rehearsal.simulator.cli import main
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.planning.libraries.layout_support_check import LAYOUT_FEATURES
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from tests.simulator.reports import unwrap

INTERLEAVED = {"pipeline": 2, "schedule": "interleaved", "virtual_stages": 2}
RECOMPUTE_FIRST_TWO = [{"match": "block", "stage_blocks": ":2", "recompute": "full"}]
RECOMPUTE_EVERY_SECOND = [{"match": "block", "blocks": "::2", "recompute": "full"}]


def make_plan(library, model="llama3-8b", **layout):
    return Plan.from_mapping(
        {
            "model": {"name": model},
            "batch": {"global": 256, "micro": 1},
            "parallelism": layout,
            "training": {"library": library} if library else {},
            "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8},
        }
    )


def unsupported_keys(plan):
    return [issue.key.removeprefix("parallelism.") for issue in check_library_support(plan)]


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_library_can_launch_its_own_defaults(library):
    support = LIBRARIES[library].support

    assert check_library_support(make_plan(library)) == []
    assert set(support.features) <= LAYOUT_FEATURES.keys()
    assert support.version
    assert support.source


def test_library_layout_features_are_named_after_parallelism_keys():
    assert LAYOUT_FEATURES.keys() <= ParallelismSection.model_fields.keys()


def test_plan_without_a_training_library_has_no_unsupported_settings():
    assert check_library_support(make_plan(None, pipeline=4, zero=2, schedule="zb-h1")) == []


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
        ("nemo", {"pipeline": 2, "layers": RECOMPUTE_FIRST_TWO}, []),
        ("nemo", {"pipeline": 2, "layers": RECOMPUTE_EVERY_SECOND}, ["layers"]),
        ("torchtitan", {"recompute": "none", "layers": RECOMPUTE_EVERY_SECOND}, []),
        ("torchtitan", {"pipeline": 2, "schedule": "zb-v", "recompute": "none"}, []),
        ("torchtitan", {"pipeline": 2, "schedule": "zb-v"}, ["schedule"]),
        ("torchtitan", {"pipeline": 2, "schedule": "dualpipe", "recompute": "none"}, ["schedule"]),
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
def test_library_support_check_names_each_unsupported_parallelism_key(library, layout, keys):
    assert unsupported_keys(make_plan(library, **layout)) == keys


def test_megatron_requires_sequence_parallelism_only_for_moe():
    assert unsupported_keys(make_plan("megatron-lm", tensor=2)) == []
    assert unsupported_keys(make_plan("megatron-lm", "mixtral-8x7b", tensor=2)) == ["sequence"]


def test_layout_that_the_library_cannot_launch_does_not_fit_but_has_a_time(tmp_path, capsys):
    path = tmp_path / "plan.toml"
    layout = {"tensor": 2, "pipeline": 4, "zero": 2, "schedule": "zb-h1"}
    path.write_text(make_plan("deepspeed", "llama2-13b", **layout).dump())
    expected = [
        "deepspeed does not support the zb-h1 schedule",
        "deepspeed does not support ZeRO stage 2 or 3 with pipeline parallelism",
    ]

    with pytest.raises(SystemExit, match="3"):
        main([str(path)])
    report = unwrap(capsys.readouterr().out)
    with pytest.raises(SystemExit, match="3"):
        main([str(path), "--json"])
    result = json.loads(capsys.readouterr().out)

    assert f"CANNOT LAUNCH: {'; '.join(expected)}" in report
    assert "s if it ran" in report
    assert (result["status"], result["fits"]) == ("cannot_launch", "no")
    assert result["launch_problems"] == expected


def test_catalog_lists_what_each_library_supports(capsys):
    rows = {row["name"]: row for row in catalog("libraries")}

    assert set(rows) == set(LIBRARIES)
    assert (rows["fsdp"]["zero"], rows["fsdp"]["schedules"]) == ("2, 3", None)
    assert rows["fsdp"]["features"] == "shard, reshard, context_balanced"
    assert run_command(["list", "libraries"]) == 0
    assert "DeepSpeed 0.20.3" in capsys.readouterr().out
