"""A plan gives byte-identical results in any process and with any hash seed."""

import os
import subprocess
import sys

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.output.reporting.chrome_trace import write_trace
from tests.paths import ROOT
from tests.samples.small_plans import make_small_plan


def make_plan():
    """Build a plan with gradient buckets, collectives and sends, to expose hash-order bugs."""
    return make_small_plan(
        tensor=2,
        pipeline=2,
        data=2,
        schedule="interleaved",
        chunks=2,
        microbatches=4,
        sequence=True,
        overlap=True,
        recompute="selective",
    )


def trace_bytes(plan, path, **options):
    write_trace(simulate(plan, **options), path)
    return path.read_bytes()


def test_the_same_plan_twice_gives_the_same_trace(tmp_path):
    first_trace = trace_bytes(make_plan(), tmp_path / "first.json")
    second_trace = trace_bytes(make_plan(), tmp_path / "again.json")
    assert first_trace == second_trace


@pytest.mark.parametrize("is_folded", [True, False])
def test_trace_is_identical_under_any_python_hash_seed(tmp_path, is_folded):
    expected_trace = trace_bytes(make_plan(), tmp_path / "here.json", is_folded=is_folded)
    plan_path = tmp_path / "plan.toml"
    plan_path.write_text(make_plan().dump(), encoding="utf-8")
    program = (
        "import sys; from rehearsal import Plan;"
        " from rehearsal.simulator.api import simulate;"
        " from rehearsal.simulator.output.reporting.chrome_trace import write_trace;"
        f" result = simulate(Plan.load(sys.argv[1]), is_folded={is_folded});"
        " write_trace(result, sys.argv[2])"
    )
    for seed in ("1", "2"):
        trace_path = tmp_path / f"{seed}.json"
        subprocess.run(
            [sys.executable, "-c", program, plan_path, trace_path],
            env={**os.environ, "PYTHONHASHSEED": seed},
            check=True,
        )
        assert trace_path.read_bytes() == expected_trace


def test_cli_writes_the_same_trace_as_the_api(tmp_path):
    expected_trace = trace_bytes(make_plan(), tmp_path / "here.json")
    plan_path, trace_path = tmp_path / "plan.toml", tmp_path / "there.json"
    plan_path.write_text(make_plan().dump(), encoding="utf-8")
    subprocess.run(
        [sys.executable, "-m", "rehearsal", plan_path, "--trace", trace_path],
        env={**os.environ, "PYTHONHASHSEED": "3"},
        cwd=ROOT,
        check=True,
        capture_output=True,
    )
    assert trace_path.read_bytes() == expected_trace


def test_gzipped_trace_is_byte_identical_across_runs(tmp_path):
    first_trace = trace_bytes(make_plan(), tmp_path / "first.json.gz")
    second_trace = trace_bytes(make_plan(), tmp_path / "again.json.gz")
    assert first_trace == second_trace
