"""`simulate export --one-rank` writes the ordinary export of reduced plans."""

import subprocess

import pytest

from rehearsal import Plan, PlanError, export_one_rank
from rehearsal.simulator.interop.exporting.one_rank import build_one_rank_job
from rehearsal.simulator.interop.exporting.one_rank_plans import (
    build_host_probe,
    build_stage_plan,
    choose_depths,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from tests.calibration.from_training.calibration_helpers import exit_code
from tests.simulator.interop.exporting.helpers import make_plan, run_script


@pytest.mark.parametrize(
    ("model", "depths"),
    [
        ({"name": "llama3-8b"}, (2, 8)),
        ({"name": "llama3-8b", "layers": 12}, (2, 6)),
        ({"name": "llama3-8b", "layers": 3}, (3,)),
        ({"name": "gemma3-12b"}, (6, 12)),  # five windowed layers, then a full one
        ({"name": "deepseek-v2-lite"}, (2, 8)),
        ({"name": "deepseek-v2-lite", "dense_layers": 3}, (4, 8)),
    ],
)
def test_depths_are_whole_periods_of_the_layer_pattern(model, depths):
    plan = make_plan("hf-fsdp", model | {"sequence_length": 2048})

    assert choose_depths(build_stage_plan(resolve_plan(plan))) == depths


def test_pipeline_is_dropped_and_all_other_groups_keep_their_size(tmp_path):
    layout = {"tensor": 2, "pipeline": 4, "expert": 8, "expert_tensor": 1}
    layout |= {"schedule": "interleaved", "virtual_stages": 2}
    plan = make_plan("nemo", "mixtral-8x7b", nodes=8, parallelism=layout)

    job = build_one_rank_job(plan)

    assert job.description["world_size"] == 16
    assert job.description["arguments"][0] == "--fake-process-group"
    commands = {name: " ".join(run_script(job.programs[name], tmp_path)) for name in job.programs}
    for command in commands.values():
        assert "--tensor-model-parallel-size 2 --pipeline-model-parallel-size 1" in command
        assert "--expert-model-parallel-size 8" in command
    assert "--num-layers 2 " in commands["train-2.sh"]
    assert "--seq-length 128 " in commands["host-probe-2.sh"]


def test_reduced_job_keeps_the_choices_that_the_full_model_forced():
    plan = make_plan("hf-fsdp", {"name": "llama3-8b", "sequence_length": 2048})
    plan = plan.replace({"batch.micro": None})
    full, small = (resolve_plan(p).batch.micro for p in (plan, plan.replace({"model.layers": 2})))

    program = build_one_rank_job(plan).programs["train-2.py"]

    assert full < small
    assert f'"micro_batch_size": {full},' in program


def make_two_node_plan(device, network):
    return Plan.from_mapping(
        {
            "model": {"name": "qwen3-0.6b", "layers": 2, "sequence_length": 512},
            "batch": {"global": 8, "micro": 1},
            "training": {"library": "hf-fsdp"},
            "cluster": {"device": device, "nodes": 2, "gpus_per_node": 4, "network": network},
        }
    )


def test_every_device_with_bf16_exports_a_job_of_two_nodes():
    devices = map(load_device, catalogue.device_names())
    names = [device.name for device in devices if "bf16" in device.peak]

    assert {"l40s", "rtx-4090", "h100-pcie-80gb"} < set(names)
    for name in names:
        job = build_one_rank_job(make_two_node_plan(name, {"link": "ethernet-100"}))
        assert (job.description["world_size"], job.description["ranks_per_node"]) == (8, 4), name


def test_job_is_the_same_on_every_network():
    networks = [{"link": name} for name in catalogue.link_names()]
    networks.append({"link": "roce-100", "topology": "ring", "nics_per_node": 2})

    stage_plans = [build_stage_plan(resolve_plan(make_two_node_plan("l40s", n))) for n in networks]

    assert len({plan.source.dump() for plan in stage_plans}) == 1


@pytest.mark.parametrize("padding", ["longest", "max-length", "none", "packed"])
@pytest.mark.parametrize("micro", [1, 2])
def test_samples_of_varying_length_are_run_and_predicted_at_full_length(padding, micro):
    changes = {"batch.mean_length": 100, "batch.padding": padding, "batch.micro": micro}
    plan = make_two_node_plan("h100", {}).replace(changes | {"batch.global": 16})

    stage_plan = build_stage_plan(resolve_plan(plan))

    assert stage_plan.timing_shard_spec == stage_plan.shard_spec
    has_mask = padding == "max-length" or (padding, micro) == ("longest", 2)
    assert stage_plan.batch.padding == ("max-length" if has_mask else None)


def test_host_probe_gives_each_cp_rank_a_whole_block_of_flex_attention():
    plan = make_plan("torchtitan-0.4", parallelism={"context": 2})

    probe = build_host_probe(build_stage_plan(resolve_plan(plan)))

    assert probe.built_model.tokens_per_sample == 2 * 128


def test_depths_that_do_not_fit_together_run_one_after_the_other():
    plan = make_plan("hf-ddp", {"name": "llama3-8b", "layers": 16, "sequence_length": 2048})

    groups = build_one_rank_job(plan).description["groups"]

    assert [[run["layers"] for run in group] for group in groups[:2]] == [[2], [8]]


@pytest.mark.parametrize("library", ["nemo", "torchtitan", "torchtitan-0.4", "deepspeed"])
def test_script_unpacks_its_programs_and_keeps_the_title_as_text(library, tmp_path):
    plan = make_plan(library, title="$(touch made)\nEND_OF_FILE\ntouch made")
    (tmp_path / "python").write_text('#!/bin/bash\ncp -r "$3" unpacked\n')
    (tmp_path / "python").chmod(0o755)
    script = f"PYTHON=./python\n{export_one_rank(plan)}"

    subprocess.run(["bash"], input=script, text=True, cwd=tmp_path, check=True)

    for name, text in build_one_rank_job(plan).programs.items():
        assert (tmp_path / "unpacked" / name).read_text() == text
    assert not (tmp_path / "made").exists()


@pytest.mark.parametrize(
    ("plan", "options", "message"),
    [
        (make_plan("torchtitan", "mistral-7b-v0.1"), {}, 'use "torchtitan-0.4"'),
        (make_plan("torchtitan", {"name": "llama3-8b", "tied_embeddings": True}), {}, "built-in"),
        (make_plan("nemo", "bert-large"), {}, "no mock data"),
        (make_plan("hf-ddp", "llama3-405b"), {}, "not even a one-rank job"),
        (make_plan("hf-ddp"), {"module": "net.py:build"}, "needs the module's capture"),
        (make_plan(None), {}, "pass --to"),
    ],
)
def test_job_that_cannot_run_is_refused(plan, options, message):
    with pytest.raises(PlanError, match=message):
        export_one_rank(plan, **options)


@pytest.mark.parametrize("flags", [["--module", "net.py:build"], ["--one-rank", "--slurm"]])
def test_options_that_do_not_go_together_exit_with_code_2(flags):
    assert exit_code(["export", "plans/llama3-70b-64gpu.toml", *flags]) == 2
