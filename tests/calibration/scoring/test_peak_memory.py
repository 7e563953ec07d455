"""Predicted against published peak memory: the interval and the OOM verdicts."""

import pytest

from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.memory_accuracy import (
    peak_error_interval,
)
from rehearsal.calibration.scoring.predictions import predict_training
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from tests.paths import ROOT

pytestmark = pytest.mark.timeout(1800)
PUBLISHED_DIR = ROOT / "calibration" / "published"
# Lines 793, 806 and 807 of BigScience's source: 72 blocks of 14336 on 384 A100 ran out
# of memory with ZeRO-1. Tensor, pipeline, data, micro-batch and global batch.
OOM_LAYOUTS = [(8, 1, 48, 1, 2016), (2, 6, 32, 2, 2048), (2, 6, 32, 1, 2048)]


def test_peak_memory_interval_is_not_set_by_one_large_or_one_tiny_dataset():
    ratio_groups = [[1.0] * 1000, [0.8] * 10, [1.3] * 10]
    assert peak_error_interval(ratio_groups) == (0.8, 1.3)
    assert peak_error_interval([[1.0] * 10] * 3 + [[2.0]]) == (1.0, 1.0)


@pytest.mark.parametrize(("tp", "pp", "dp", "micro_batch_size", "global_batch"), OOM_LAYOUTS)
def test_published_oom_runs_are_not_predicted_to_fit(tp, pp, dp, micro_batch_size, global_batch):
    (file,) = read_score_files([PUBLISHED_DIR / "bigscience-a100.toml"])
    row = next(row for row in file.rows if row.id == "line 792")
    parallel_sizes = {"tensor": tp, "pipeline": pp, "data": dp}
    layout_overrides = {f"parallelism.{axis}": size for axis, size in parallel_sizes.items()}
    batch_overrides = {"batch.micro": micro_batch_size, "batch.global": global_batch}
    job = schedule_plan(
        freeze_plan(build_row_plan(file, row).replace({**layout_overrides, **batch_overrides}))
    )
    assert fit_verdict(find_peak(job).breakdown, job.cluster.device.memory) != "yes"


@pytest.mark.parametrize(
    ("name", "row_id"),
    [
        ("large-runs-a100", "opt-175b"),
        ("kempner-h200", "01-1gpu-7b-tp1-dp1"),
        ("llama3-405b-h100", "llama3-405b-8192"),
    ],
)
def test_successful_runs_are_not_predicted_oom(name, row_id):
    (file,) = read_score_files([PUBLISHED_DIR / f"{name}.toml"])
    (row,) = (candidate for candidate in file.rows if candidate.id == row_id)
    job = schedule_plan(freeze_plan(build_row_plan(file, row)))
    assert fit_verdict(find_peak(job).breakdown, job.cluster.device.memory) != "no"


@pytest.mark.parametrize(
    ("memory_gb", "pp", "micro_batch_size", "ran"),
    [(32, 2, 8, True), (32, 2, 16, False), (16, 2, 4, True), (16, 4, 8, False)],
)
def test_deepspeed_pipeline_oom_accounts_for_retained_logits(memory_gb, pp, micro_batch_size, ran):
    """GPT 1.3B on eight V100: bigscience-workshop/bigscience, experiments/tr3m-1B3.md.

    The last stage retains the logits of earlier micro-batches.
    """
    plan_sections = {
        "model": {"family": "gpt", "layers": 24, "hidden": 2048, "heads": 16},
        "batch": {"global": 512, "micro": micro_batch_size},
        "parallelism": {"pipeline": pp, "recompute": "full"},
        "training": {"precision": "fp16", "library": "deepspeed"},
        "cluster": {"device": f"v100-sxm2-{memory_gb}gb", "nodes": 2},
    }
    plan_sections["model"] |= {"sequence_length": 2048, "vocabulary": 50304}
    plan_sections["cluster"] |= {"gpus_per_node": 4, "fabric": "nvlink-2"}
    job = schedule_plan(freeze_plan(Plan.from_mapping(plan_sections)))
    verdict = fit_verdict(find_peak(job).breakdown, job.cluster.device.memory)
    assert verdict != ("no" if ran else "yes")


def test_a_row_on_mixed_gpus_fits_only_if_it_fits_on_the_smaller_type():
    groups = [{"device": "a100-80gb", "nodes": 1}, {"device": "a100-40gb", "nodes": 1}]
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "layers": 4, "sequence_length": 2048},
            "batch": {"global": 2, "micro": 1},
            "parallelism": {"recompute": "none"},
            "training": {"library": "ddp"},
            "cluster": {"groups": groups},
        }
    )

    assert predict_training(plan.replace({"cluster.groups": None}), has_interval=False).fits
    assert not predict_training(plan, has_interval=False).fits
