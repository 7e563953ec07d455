"""Predicted against published peaks: the interval, and the verdicts that it gives."""

from pathlib import Path

import pytest

from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.scoring.memory import left_out_coverage, peak_error, peak_ratios
from rehearsal.calibration.scoring.score import row_plan, score_files
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.fit import PEAK_ERROR, fit
from rehearsal.simulator.prediction.memory.peak import peak
from rehearsal.simulator.prediction.step.job import arrange

pytestmark = pytest.mark.timeout(1800)
FOLDER = Path(__file__).parents[2] / "calibration" / "published"
# Lines 793, 806 and 807 of BigScience's source: 72 blocks of 14336 on 384 A100 ran out
# of memory with ZeRO-1. Tensor, pipeline, data, micro-batch and global batch.
RAN_OUT = [(8, 1, 48, 1, 2016), (2, 6, 32, 2, 2048), (2, 6, 32, 1, 2048)]


def test_close_is_as_wide_as_nine_of_ten_errors():
    paths = [p for p in FOLDER.glob("*.toml") if "memory_" in p.read_text("utf-8")]
    ratios = peak_ratios(score_files(paths).files)
    assert peak_error(ratios.values()) == pytest.approx(PEAK_ERROR, abs=0.02)
    assert left_out_coverage(ratios) >= 0.75


def test_a_large_source_does_not_set_the_interval_alone():
    sources = [[1.0] * 1000, [0.8] * 10, [1.3] * 10]
    assert peak_error(sources) == (0.8, 1.3)
    assert peak_error([[1.0] * 10] * 3 + [[2.0]]) == (1.0, 1.0)


@pytest.mark.parametrize(("tensor", "pipeline", "data", "micro", "batch"), RAN_OUT)
def test_runs_that_ran_out_of_memory_are_not_said_to_fit(tensor, pipeline, data, micro, batch):
    (file,) = read_score_files([FOLDER / "bigscience-a100.toml"])
    row = next(row for row in file.rows if row.id == "line 792")
    mesh = {"tensor": tensor, "pipeline": pipeline, "data": data}
    split = {f"parallelism.{axis}": degree for axis, degree in mesh.items()}
    sizes = {"batch.micro": micro, "batch.global": batch}
    job = arrange(row_plan(file, row).replace({**split, **sizes}))
    assert fit(peak(job).parts, job.cluster.device.memory) != "yes"


@pytest.mark.parametrize(
    ("name", "row"),
    [
        ("large-runs-a100", "opt-175b"),
        ("kempner-h200", "01-1gpu-7b-tp1-dp1"),
        ("llama3-405b-h100", "llama3-405b-8192"),
    ],
)
def test_runs_that_ran_are_not_said_not_to_fit(name, row):
    (file,) = read_score_files([FOLDER / f"{name}.toml"])
    (entry,) = (each for each in file.rows if each.id == row)
    job = arrange(row_plan(file, entry))
    assert fit(peak(job).parts, job.cluster.device.memory) != "no"


@pytest.mark.parametrize(
    ("memory", "pipeline", "micro", "ran"),
    [(32, 2, 8, True), (32, 2, 16, False), (16, 2, 4, True), (16, 4, 8, False)],
)
def test_a_pipeline_of_deepspeed_runs_out_of_memory_at_its_logits(memory, pipeline, micro, ran):
    """GPT 1.3B on eight V100: bigscience-workshop/bigscience, experiments/tr3m-1B3.md.

    Its last stage still has the logits of the micro-batches before.
    """
    tables = {
        "model": {"family": "gpt", "layers": 24, "hidden": 2048, "heads": 16},
        "batch": {"global": 512, "micro": micro},
        "parallelism": {"pipeline": pipeline, "recompute": "full"},
        "training": {"precision": "fp16", "library": "deepspeed"},
        "cluster": {"device": f"v100-sxm2-{memory}gb", "nodes": 2},
    }
    tables["model"] |= {"sequence_length": 2048, "vocabulary": 50304}
    tables["cluster"] |= {"devices_per_node": 4, "fabric": "nvlink-2"}
    job = arrange(Plan.from_mapping(tables))
    answer = fit(peak(job).parts, job.cluster.device.memory)
    assert answer != ("no" if ran else "yes")
