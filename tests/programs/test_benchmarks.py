"""Smoke tests of the benchmarks. Nothing is timed."""

import json
import subprocess
import sys

import pytest

from tests.paths import ROOT

SMALL_RUNS = {
    "algorithm_selection": ("speed.calls --repeats 1 selection/small", "÷ ring"),
    "collectives": ("simgrid.ring_all_reduce --repeats 1 --ranks 8", "ring of 8"),
    "mixed_runs": ("executions.mixed_runs --predict-only", "6/6/2/2"),
    "mixed_predictions": ("speed.calls --repeats 1 mixed-report/fsdp", "÷ uniform"),
    "mixed_search": ("speed.commands --repeats 1 mixed-4", "÷ reference"),
    "first_answers": ("speed.commands --repeats 1 report --against .", "÷ other checkout"),
    "drawn_questions": ("speed.questions 3 --against .", "the other answers 1 of those"),
    "growth": ("speed.growth report --axis micro-batches", "micro-batches  report"),
    "same_answers": ("changes.same_answers record 1 2 --checkout .", "sweep_workers"),
    "max_min_fairness": (
        "speed.max_min_fairness --repeats 1 --flows 50 --ports 4",
        "round ÷ product",
    ),
    "notebook_questions": ("speed.calls --repeats 1 explore", "the slowest change"),
    "new_layouts": ("speed.new_layouts --repeats 1 --against .", "the other checkout"),
    "heterogeneous_links": (
        "simgrid.ring_all_reduce --repeats 1 --ranks 16",
        "unequal random of 16",
    ),
    "picture": ("speed.calls --repeats 1 picture/local-sgd", "÷ prediction"),
    "rl_step": ("speed.calls --repeats 1 rl-steps", "colocated"),
    "scheme_functions": ("speed.calls --repeats 1 scheme-function/switch", "÷ built-in"),
    "variant_estimates": ("shortcuts.variant_estimates --plans 1", "error: median"),
    "engines": ("speed.engines --repeats 1 updates", "updates / bare loop"),
}


def run_benchmark(name, *arguments):
    """Return the output of a script, which must succeed."""
    command = [sys.executable, "-m", f"benchmarks.{name}", *arguments]
    completed = subprocess.run(
        command, cwd=ROOT, capture_output=True, encoding="utf-8", check=False
    )
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


@pytest.mark.parametrize("name", SMALL_RUNS)
def test_benchmark_runs_to_completion(name):
    command, expected = SMALL_RUNS[name]
    assert expected in run_benchmark(*command.split())


def test_tool_examples_counts_refusals_oom_verdicts_and_unread_options(tmp_path):
    job = "base_model: Qwen/Qwen3-14B\nsequence_len: 512\n"
    examples = {
        "lora.yml": f"{job}adapter: lora",
        "full.yml": f"# Runs on 1 x A100.\n{job}my_option: true",
        "kto.yml": f"{job}rl: kto",
        "not-a-job.yml": "port: 8000",
    }
    (tmp_path / "examples").mkdir()
    for name, text in examples.items():
        (tmp_path / "examples" / name).write_text(text)
    output = run_benchmark("public_jobs.tool_examples", tmp_path)
    assert "    1 my_option\n" in output
    assert "3 examples: 1 OOM on its GPUs, 1 unsupported objective, 1 imported" in output
    assert "1 of 2 with a supported model and objective are fully read" in output


def test_measured_order_keeps_stored_runs_and_counts_a_reversed_pair(tmp_path):
    stored = (ROOT / "benchmarks" / "results" / "measured-order-seed-1.jsonl").read_text("utf-8")
    pairs = [json.loads(line) for line in stored.splitlines()]
    assert all(slow >= 1.2 * fast for fast, slow in (pair["full_size_s"] for pair in pairs))
    pairs[0]["measured_s"].reverse()
    path = tmp_path / "pairs.jsonl"
    path.write_text("\n".join(map(json.dumps, pairs)), "utf-8")
    output = run_benchmark("executions.measured_order", path)
    assert "11 of 15 pairs have the order" in output
    assert "11 of the 12 that are 20 % apart" in output
