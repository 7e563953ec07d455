"""Measure the CPU time of predicting a parallel configuration with cold caches.

Each repeat is a new process. After one prediction to load the code, it predicts each
layout of GPT-3 175B on 512 A100s once: it changes the plan, simulates it, and reads
step time and peak memory. Figures are means over the layouts. As in a search, layouts
that differ only in TP size and micro-batch size (four at a time) share their schedule.

With `--calculon`, Calculon predicts each layout right after Rehearsal, so that both see the same
load. It runs unmodified, and also without its debug calls. With `--against`, the processes
alternate with those of another checkout of Rehearsal.

    python -m benchmarks.speed.new_layouts [--engine event] [--calculon PATH] [--against CHECKOUT]
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from time import process_time
from typing import Any

from benchmarks import ROOT, build_parser
from benchmarks.speed import calculon_model
from benchmarks.timing import checkout_environment, format_median_range, format_ratio
from rehearsal import Plan, simulate

PLAN = ROOT / "plans" / "gpt-175b-512gpu.toml"
VIRTUAL_STAGES = {"1f1b": (1,), "interleaved": (2, 3)}
REHEARSAL = "Rehearsal"
BASELINES = {"Calculon": True, "Calculon without debug calls": False}


def iter_layouts(schedule: str) -> Iterator[dict[str, Any]]:
    """Yield plan overrides with distinct parallel sizes and micro-batch sizes."""
    sizes = product((4, 8), (4, 8, 16), (1, 2), VIRTUAL_STAGES[schedule])
    for tp, pp, micro_batch_size, vpp in sizes:
        yield {
            "parallelism.tensor": tp,
            "parallelism.pipeline": pp,
            "parallelism.data": None,
            "parallelism.schedule": schedule,
            "parallelism.virtual_stages": vpp,
            "batch.micro": micro_batch_size,
        }


def predict(base: Plan, overrides: dict[str, Any], engine: str) -> None:
    """Apply the overrides, simulate, and read the step time and peak memory."""
    result = simulate(base.replace(overrides), engine=engine)
    assert result.step_time_s * result.memory_peak_bytes > 0


def measure(schedule: str, engine: str, checkout: Path | None) -> dict[str, float]:
    """Return the mean CPU time per prediction of Rehearsal and of each baseline [ms]."""
    base = Plan.load(PLAN)
    all_overrides = [{"parallelism.tensor": 2, "parallelism.data": None}, *iter_layouts(schedule)]
    runs = {REHEARSAL: [partial(predict, base, overrides, engine) for overrides in all_overrides]}
    if checkout:
        executions = [
            calculon_model.to_execution_config(base.replace(overrides))
            for overrides in all_overrides
        ]
        for name, has_debug_calls in BASELINES.items():
            model = calculon_model.load(checkout, has_debug_calls=has_debug_calls)
            runs[name] = [partial(model, execution) for execution in executions]
    warmup_round, *rounds = zip(*runs.values(), strict=True)
    for run in warmup_round:
        run()
    gc.collect()
    times = zip(*([cpu_time(run) for run in round_runs] for round_runs in rounds), strict=True)
    return {name: 1e3 * fmean(layout_times) for name, layout_times in zip(runs, times, strict=True)}


def cpu_time(run: Callable[[], None]) -> float:
    """Return the CPU time of one call [s]."""
    start = process_time()
    run()
    return process_time() - start


def measure_in_new_process(schedule: str, root: Path) -> dict[str, float]:
    """Run `measure` with this command's options and a checkout's code, so that no cache is warm."""
    command = [sys.executable, "-P", __file__, *sys.argv[1:], "--once", schedule]
    environment = os.environ | checkout_environment(root)
    times: dict[str, float] = json.loads(subprocess.check_output(command, env=environment))
    return times


def main() -> None:
    """Print the CPU time per prediction for each pipeline schedule, and its ratios to baselines."""
    parser = build_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--engine", choices=["analytical", "event"], default="analytical")
    parser.add_argument("--calculon", type=Path, help="a checkout of Calculon")
    parser.add_argument("--against", type=Path, help="another checkout of Rehearsal")
    parser.add_argument("--once", choices=VIRTUAL_STAGES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.once:
        print(json.dumps(measure(options.once, options.engine, options.calculon)))
        return
    print(f"{options.repeats} repeats, median (min … max)")
    for schedule in VIRTUAL_STAGES:
        repeats = []
        for _ in range(options.repeats):
            repeats.append(measure_in_new_process(schedule, ROOT))
            if options.against:
                other = measure_in_new_process(schedule, options.against)
                repeats[-1]["the other checkout"] = other[REHEARSAL]
        times = {name: [repeat[name] for repeat in repeats] for name in repeats[0]}
        rehearsal_times = times.pop(REHEARSAL)
        print(f"{schedule:<32} {format_median_range(rehearsal_times, '.1f')} ms", flush=True)
        for name, baseline_times in times.items():
            ratio = format_ratio(rehearsal_times, baseline_times, ".2f")
            print(f"  {name:<30} {format_median_range(baseline_times, '.2f')} ms   x {ratio}")


if __name__ == "__main__":
    main()
