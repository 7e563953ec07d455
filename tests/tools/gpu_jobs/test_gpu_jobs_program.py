"""The program that times jobs on one GPU keeps what has finished, and scores it."""

import gzip
import json
import shutil
import sys
from types import SimpleNamespace

import pytest

from rehearsal.calibration.data_folders import GPU_JOBS_DIR
from tests.paths import ROOT
from tools.gpu_jobs.__main__ import main
from tools.gpu_jobs.records import RESULTS_DIR, read_results
from tools.gpu_jobs.score_file import format_score_file

H200_RESULTS = RESULTS_DIR / "h200.jsonl.gz"


def test_score_file_has_the_stored_results():
    stored = (GPU_JOBS_DIR / "h200.toml").read_text("utf-8")

    assert format_score_file(read_results(H200_RESULTS)) == stored


def test_frozen_predictions_have_their_blind_score(capsys):
    assert main(["score", str(H200_RESULTS), "--frozen", "--held-out"]) == 0

    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["busy", "28", "6.9%", "51%"] in [line[:4] for line in lines]


def test_second_start_runs_only_the_jobs_that_failed_or_are_missing(tmp_path, monkeypatch):
    started = []

    def measure_job(job, _traces):
        started.append(job["id"])
        outcome = {"error": "a fault"} if len(started) == 1 else {"step_time_s": 1.0}
        return {"id": job["id"], **outcome}

    machine = SimpleNamespace(describe_machine=dict, measure_job=measure_job)
    monkeypatch.setitem(sys.modules, "tools.gpu_jobs.measuring", machine)
    command = ["measure", str(tmp_path / "results.jsonl.gz"), "--only", "alexnet-*"]

    assert [main(command), main(command), main(command)] == [1, 0, 0]

    first, second, repeated = started
    assert repeated == first
    assert read_results(tmp_path / "results.jsonl.gz").jobs.keys() == {first, second}


def test_file_of_another_kind_is_refused(tmp_path, capsys):
    path = shutil.copy(ROOT / "README.md", tmp_path)

    assert main(["score", str(path)]) == 2

    assert "is no file of results" in capsys.readouterr().err


@pytest.mark.extras
def test_summary_of_a_real_trace_has_the_stored_kernels():
    stopwatch = pytest.importorskip("tools.gpu_jobs.stopwatch")
    name = "mixtral-8x7b-4l-2x4096"
    path = ROOT / "tests/simulator/analyses/traces/h200" / f"{name}.json.gz"

    summary = stopwatch.summarize_kernels(json.loads(gzip.decompress(path.read_bytes())))

    stored = read_results(H200_RESULTS).jobs[name]
    assert summary["kernel_time_s"] == pytest.approx(stored["kernel_time_s"], rel=1e-4)
    assert sorted(summary["kernels"], key=str) == sorted(stored["kernels"], key=str)
