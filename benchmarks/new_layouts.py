"""CPU time to predict a layout that the running process has not seen.

Each repeat is a new process. After one prediction to load the code, it predicts each
layout of GPT-3 175B on 512 A100s once: it changes the plan, simulates it, and reads
step time and peak memory. Figures are means over the layouts. As in a search, layouts
that differ only in TP size and micro-batch size (four at a time) share their schedule.

With `--calculon`, Calculon's model predicts each layout right after Rehearsal, so that
both see the same load. It runs as it is, and without its debug calls.

    python benchmarks/new_layouts.py [--repeats 5] [--engine event] [--calculon PATH]
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from time import process_time
from typing import Any

import calculon_model
from measuring import ratios, spread

from rehearsal import Plan, simulate

PLAN = Path(__file__).parent.parent / "plans" / "gpt-175b-512gpu.toml"
VIRTUAL_STAGES = {"1f1b": (1,), "interleaved": (2, 3)}
OURS = "Rehearsal"
BASELINES = {"Calculon": True, "Calculon without debug calls": False}


def layouts(schedule: str) -> Iterator[dict[str, Any]]:
    """Changes to the plan; no two have the same parallel sizes and micro-batch size."""
    sizes = product((4, 8), (4, 8, 16), (1, 2), VIRTUAL_STAGES[schedule])
    for tensor, pipeline, micro, virtual in sizes:
        yield {
            "parallelism.tensor": tensor,
            "parallelism.pipeline": pipeline,
            "parallelism.data": None,
            "parallelism.schedule": schedule,
            "parallelism.virtual_stages": virtual,
            "batch.micro": micro,
        }


def predict(base: Plan, change: dict[str, Any], engine: str) -> None:
    """What a user waits for."""
    result = simulate(base.replace(change), engine=engine)
    assert result.step_time_s * result.memory_peak_bytes > 0


def measure(schedule: str, engine: str, checkout: Path | None) -> dict[str, float]:
    """Mean CPU time of a layout in Rehearsal and in each baseline [ms]."""
    base = Plan.load(PLAN)
    changes = [{"parallelism.tensor": 2, "parallelism.data": None}, *layouts(schedule)]
    runs = {OURS: [partial(predict, base, change, engine) for change in changes]}
    if checkout:
        executions = [calculon_model.execution(base.replace(x)) for x in changes]
        for name, has_debug_calls in BASELINES.items():
            model = calculon_model.load(checkout, has_debug_calls=has_debug_calls)
            runs[name] = [partial(model, execution) for execution in executions]
    warm_up, *turns = zip(*runs.values(), strict=True)
    for run in warm_up:
        run()
    gc.collect()
    times = zip(*([cpu_time(run) for run in turn] for turn in turns), strict=True)
    return {name: 1e3 * fmean(each) for name, each in zip(runs, times, strict=True)}


def cpu_time(run: Callable[[], None]) -> float:
    """CPU time of one call [s]."""
    start = process_time()
    run()
    return process_time() - start


def main() -> None:
    """Measure, and print times and ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--engine", choices=["analytical", "event"], default="analytical")
    parser.add_argument("--calculon", type=Path, help="a checkout of Calculon")
    options = parser.parse_args()
    print(f"{options.repeats} repeats, median (min … max)")
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        for schedule in VIRTUAL_STAGES:
            repeats = [
                pool.submit(measure, schedule, options.engine, options.calculon).result()
                for _ in range(options.repeats)
            ]
            times = {name: [each[name] for each in repeats] for name in repeats[0]}
            ours = times.pop(OURS)
            print(f"{schedule:<32} {spread(ours, '.1f')} ms", flush=True)
            for name, theirs in times.items():
                ratio = spread(ratios(ours, theirs), ".1f")
                print(f"  {name:<30} {spread(theirs, '.2f')} ms   x {ratio}")


if __name__ == "__main__":
    main()
