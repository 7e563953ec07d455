"""Smoke tests of the network and engine benchmarks. Nothing is timed."""

import json
import subprocess
import sys

import pytest

from tests.paths import ROOT

BENCHMARKS = ROOT / "benchmarks"
SMALL_RUNS = {
    "algorithm_selection": ("--repeats 1 --hosts 16", "auto / ring"),
    "collectives": ("--repeats 1 --ranks 8", "ring of 8"),
    "mixed_runs": ("--predict-only", "6/6/2/2"),
    "mixed_predictions": ("--repeats 1 FSDP", "FSDP: report"),
    "mixed_search": ("--repeats 1 4-gpus", "mixed ÷ uniform"),
    "first_answers": ("--repeats 1 report", "report"),
    "same_answers": ("record 1 2", "sweep_workers"),
    "max_min_fairness": ("--repeats 1 --flows 50 --ports 4", "round ÷ product"),
    "notebook_questions": ("--repeats 1 explore-median", "ratio"),
    "new_layouts": ("--repeats 1 --against .", "the other checkout"),
    "heterogeneous_links": ("--repeats 1 --ranks 16", "random of 16"),
    "rl_step": ("--repeats 1 --nodes 2 --schemes colocated", "search, colocated"),
    "scheme_functions": ("--repeats 1 --workers 8", "÷ built-in"),
    "variant_estimates": ("--plans 1", "error: median"),
}


@pytest.mark.parametrize("name", SMALL_RUNS)
def test_benchmark_runs_to_completion(name):
    arguments, expected = SMALL_RUNS[name]
    command = [sys.executable, str(BENCHMARKS / f"{name}.py"), *arguments.split()]
    completed = subprocess.run(
        command, cwd=BENCHMARKS.parent, capture_output=True, encoding="utf-8", check=False
    )
    assert completed.returncode == 0, completed.stderr
    assert expected in completed.stdout


def test_tool_examples_counts_refusals_oom_verdicts_and_unread_options(tmp_path):
    job = "base_model: Qwen/Qwen3-14B\nsequence_len: 512\n"
    examples = {
        "lora.yml": f"{job}adapter: lora",
        "full.yml": f"# Runs on 1 x A100.\n{job}tiled_mlp: true",
        "kto.yml": f"{job}rl: kto",
        "not-a-job.yml": "port: 8000",
    }
    (tmp_path / "examples").mkdir()
    for name, text in examples.items():
        (tmp_path / "examples" / name).write_text(text)
    command = [sys.executable, str(BENCHMARKS / "tool_examples.py"), str(tmp_path)]
    output = subprocess.check_output(command, encoding="utf-8")
    assert "    1 tiled_mlp\n" in output
    assert "3 examples: 1 OOM on its GPUs, 1 unsupported objective, 1 imported" in output
    assert "1 of 2 with a supported model and objective are fully read" in output


def test_measured_order_keeps_stored_runs_and_counts_a_reversed_pair(tmp_path):
    stored = (BENCHMARKS / "results" / "measured-order-seed-1.jsonl").read_text("utf-8")
    pairs = [json.loads(line) for line in stored.splitlines()]
    assert all(slow >= 1.2 * fast for fast, slow in (pair["full_size_s"] for pair in pairs))
    pairs[0]["measured_s"].reverse()
    path = tmp_path / "pairs.jsonl"
    path.write_text("\n".join(map(json.dumps, pairs)), "utf-8")
    command = [sys.executable, str(BENCHMARKS / "measured_order.py"), str(path)]
    completed = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    assert "11 of 15 pairs have the order" in completed.stdout, completed.stderr
    assert "11 of the 12 that are 20 % apart" in completed.stdout
