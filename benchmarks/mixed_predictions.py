"""Measure the CPU time of a prediction on two GPU types, against the same plan on one.

Each sample is a new process, and is timed after the imports, so that no cache is warm.

    python benchmarks/mixed_predictions.py [--repeats 3] [CASE ...]
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from functools import partial
from typing import Any

from bench_utils import (
    BenchmarkSample,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
)

PIPELINE = {"model": "llama2-13b", "tensor": 2, "pipeline": 4, "zero": 1, "batch.global": 256}
LARGE = {"model": "llama3-70b", "tensor": 8, "pipeline": 8, "zero": 1, "batch.global": 1024}
DATA = {"model": "llama3.2-1b", "zero": 1, "batch.global": 16384}
REPLICAS = LARGE | {"order": "tensor-pipeline-data"}
INTERLEAVED = LARGE | {"schedule": "interleaved", "virtual_stages": 2}
DILOCO = PIPELINE | {"scheme": "diloco", "workers": 4, "period": 50}
FSDP = {"model": "llama3-8b", "zero": 3, "batch.global": 4096}
STAGES = {"parallelism.balance": "time"}
BATCH = {"batch.balance": "time"}
CASES: dict[str, tuple[int, dict[str, Any], dict[str, str]]] = {
    "pipeline": (4, PIPELINE, {}),
    "pipeline, balanced": (4, PIPELINE, STAGES),
    "large pipeline": (128, LARGE, {}),
    "large pipeline, balanced": (128, LARGE, STAGES),
    "interleaved, balanced": (128, INTERLEAVED, STAGES),
    "whole replicas, balanced": (128, REPLICAS, BATCH),
    "data parallel, balanced": (128, DATA, BATCH),
    "FSDP": (128, FSDP, {}),
    "DiLoCo, balanced": (16, DILOCO, STAGES),
}
"""The nodes of eight GPUs, the job and the balance of each case."""


def time_question(case: str, cluster: str, question: str) -> float:
    """Return the CPU time of one prediction, with its memory verdict or its whole report."""
    import numpy as np  # noqa: F401, PLC0415 - only some plans need it, and imports are not timed

    from rehearsal import Plan, simulate  # noqa: PLC0415

    small = Plan(model="gpt2", global_=8, device="l4", nodes=2, jitter=0.1, link="roce-100")
    simulate(small).text()
    num_nodes, job, balance = CASES[case]
    keys = job | {"micro": 1, "gpus_per_node": 8, "link": "infiniband-hdr"}
    if cluster == "uniform":
        keys |= {"cluster.device": "h100", "cluster.nodes": num_nodes}
    else:  # a boundary within a stage gives its replicas two classes
        num_workers = job.get("workers", 1)
        worker_nodes = num_nodes // num_workers
        num_fast = worker_nodes // 2 + worker_nodes // 32
        sizes = {"h100": num_fast, "a100": worker_nodes - num_fast}
        groups = [{"device": name, "nodes": n} for name, n in sizes.items()]
        keys |= {"cluster.groups": groups * num_workers}
        keys |= balance
    start = time.process_time()
    result = simulate(Plan.from_mapping({}, keys))
    _ = result.text() if question == "report" else result.fits
    return time.process_time() - start


def _time_in_child(*arguments: str) -> BenchmarkSample:
    command = [sys.executable, __file__, "--child", *arguments]
    cpu_time = float(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
    return BenchmarkSample(cpu_time, cpu_time)


def main() -> None:
    """Print the ratio of mixed to uniform CPU time, for predictions and for reports."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {list(CASES)}")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--child", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        print(time_question(*options.child))
        return
    print(f"{'':<38}{'uniform, CPU seconds':<30}mixed ÷ uniform")
    for case in options.cases or CASES:
        for question in ("prediction", "report"):
            runs = {c: partial(_time_in_child, case, c, question) for c in ("uniform", "mixed")}
            times = cpu_times_by_run(run_interleaved(runs, options.repeats))
            ratio = format_ratio(times["mixed"], times["uniform"], ".2f")
            label = f"{case}: {question}"
            print(f"{label:<38}{format_median_range(times['uniform']):<30}{ratio}", flush=True)


if __name__ == "__main__":
    main()
