"""Exports of plans on several GPU types run the predicted split, or are refused."""

import pytest

from rehearsal import Plan, PlanError, export_plan, import_plan
from rehearsal.simulator.interop.exporting.one_rank import build_one_rank_job
from rehearsal.simulator.interop.exporting.one_rank_plans import build_stage_plan, describe_job
from rehearsal.simulator.planning.hardware.node_devices import node_device_names
from rehearsal.simulator.planning.libraries.families.megatron import format_pipeline_layout
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from tests.simulator.interop.exporting.helpers import job_settings

H100 = "h100-sxm5-80gb"
A100 = "a100-sxm4-80gb"
V100 = "v100-sxm2-32gb"
PIPELINE = {"parallelism.pipeline": 2, "parallelism.balance": "time"}
UNEVEN_BATCH = {"batch.balance": "time"}


def make_plan(library, changes, devices=(H100, A100)):
    content = {
        "model": {"name": "llama3-8b", "layers": 8, "sequence_length": 2048},
        "batch": {"global": 32, "micro": 1},
        "training": {"library": library},
        "cluster": {
            "groups": [{"device": device, "nodes": 1} for device in devices],
            "gpus_per_node": 1,
            "network": {"link": "infiniband-hdr"},
        },
    }
    return Plan.from_mapping(content, changes)


def predict_stages(plan):
    return tuple(partition_plan(resolve_plan(plan)).layers_per_stage)


def test_export_has_the_predicted_stages_and_survives_an_import(tmp_path):
    plan = make_plan("megatron-lm", PIPELINE)
    stages = predict_stages(plan)
    path = tmp_path / "job.sh"

    path.write_text(export_plan(plan))
    imported = import_plan(path).plan

    assert stages[0] > stages[1] + 2
    assert format_pipeline_layout(stages) in path.read_text()
    assert predict_stages(imported) == stages
    assert node_device_names(imported.cluster) == [H100, A100]
    uniform = import_plan(path, overrides={"cluster.device": A100}).plan
    assert node_device_names(uniform.cluster) == [A100, A100]


def test_header_lists_the_node_ranks_of_each_kind_of_gpu():
    changes = {"cluster.stragglers": [{"nodes": [4], "slowdown": 1.5}], "batch.global": 10}
    plan = make_plan("fsdp", changes, (H100, H100, A100, H100, A100))

    text = export_plan(plan, "transformers")

    assert f"on 3 x 1 {H100} and 2 x 1 {A100}," in text
    assert f"#   {H100}: 0-1, 3\n#   {A100}: 2\n#   {A100} with slowdown 1.5: 4\n" in text


@pytest.mark.parametrize(
    ("library", "remedy"),
    [("megatron-lm", "parallelism.balance"), ("deepspeed", '"even"'), ("ddp", "--to transformers")],
)
def test_uneven_batch_is_refused_with_one_message(library, remedy):
    with pytest.raises(PlanError) as error:
        export_plan(make_plan(library, UNEVEN_BATCH))

    (issue,) = error.value.faults
    assert issue.key == "batch.balance"
    assert remedy in issue.hint


def test_refusal_of_balanced_stages_names_the_key_of_the_plan():
    with pytest.raises(PlanError) as error:
        export_plan(make_plan("deepspeed", PIPELINE))

    assert [issue.key for issue in error.value.faults] == ["parallelism.balance"]


def test_balance_with_an_even_result_is_exported():
    balanced = make_plan("megatron-lm", UNEVEN_BATCH, (H100, H100))

    assert export_plan(balanced) == export_plan(balanced.replace({"batch.balance": None}))


def test_transformers_script_has_the_predicted_micro_batches():
    plan = make_plan("ddp", UNEVEN_BATCH)

    counts = job_settings(export_plan(plan, "transformers"))["micro_batches_by_replica"]

    assert counts == list(resolve_plan(plan).microbatches_per_replica)
    assert counts[0] > counts[1]


def test_megatron_gets_no_grouped_gemm_that_a_later_group_lacks():
    changes = {"model.name": "mixtral-8x7b", "model.layers": 1, "training.precision": "fp16"}

    assert "--moe-grouped-gemm" in export_plan(make_plan("megatron-lm", changes))
    assert "--moe-grouped-gemm" not in export_plan(make_plan("megatron-lm", changes, (H100, V100)))


@pytest.mark.parametrize(
    ("library", "kernel", "device"), [("hf-ddp", "flash-3", A100), ("megatron-lm", "flash-2", V100)]
)
def test_attention_kernel_that_one_type_lacks_is_refused(library, kernel, device):
    changes = {"training.attention_kernel": kernel, "training.precision": "fp16"}

    with pytest.raises(PlanError, match=f"{device} lacks this kernel"):
        export_plan(make_plan(library, changes, (H100, device)))


def test_one_rank_job_says_which_gpu_it_measures_and_that_its_batch_is_even():
    job = build_one_rank_job(make_plan("megatron-lm", UNEVEN_BATCH))
    header = " ".join(job.comments)

    assert f"on one {A100}" in header  # the slower type, wherever it is listed
    assert f"--set cluster.device={H100}" in header
    assert "unequal numbers of micro-batches" in header
    assert not any(H100 in program for program in job.programs.values())


def test_one_rank_job_names_the_overrides_with_which_calibrate_accepts_it():
    changes = {"model.name": "gpt2", "training.precision": "fp16", "batch.global": 33}
    plan = make_plan("megatron-lm", UNEVEN_BATCH | changes, (H100, V100))
    job = build_one_rank_job(plan)
    command = next(line for line in job.comments if line.startswith("Then:"))

    calibrated = resolve_plan(plan.replace(command.split(" --set ")[1:]))

    assert not calibrated.simulates_workers
    assert calibrated.built_model.shape == plan.build_model().shape
    assert describe_job(build_stage_plan(calibrated)) == job.description["settings"]


@pytest.mark.parametrize("request_line", ["hetjob", '--constraint="[h100*1&a100*1]"'])
def test_import_warns_of_a_slurm_job_on_several_kinds_of_node(request_line, tmp_path):
    path = tmp_path / "job.sh"
    path.write_text(
        f"#!/bin/bash\n#SBATCH --nodes=2\n#SBATCH {request_line}\n"
        "srun torchrun --nproc-per-node 1 pretrain_gpt.py --num-layers 2 --hidden-size 64"
        " --num-attention-heads 2 --seq-length 64 --micro-batch-size 1 --bf16\n"
    )
    groups = [{"device": H100, "nodes": 1}, {"device": A100, "nodes": 1}]

    stated = import_plan(path, overrides={"cluster.groups": groups})

    assert any("cluster.groups" in warning for warning in import_plan(path).warnings)
    assert not any("cluster.groups" in warning for warning in stated.warnings)
    assert node_device_names(stated.plan.cluster) == [H100, A100]
