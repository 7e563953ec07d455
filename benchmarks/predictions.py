"""Measure the CPU time of one prediction in a process with warm caches.

GPT-3 175B on 512 GPUs runs on the analytical engine: with a new sequence length, with one of six
recurring layouts, with a new link rate, and as one of 200 sweep points. All of these reuse the
schedule; `new_layouts.py` measures new layouts. Plans with thousands of GPUs then run on the event
engine, relative to `import numpy, simpy`.

    python benchmarks/predictions.py [--repeats 9] [--calculon PATH]
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from itertools import count, cycle
from pathlib import Path
from tempfile import TemporaryDirectory

import calculon_model
from bench_utils import (
    BASELINE,
    BenchmarkSample,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_function,
)

from rehearsal.simulator.analyses.scaling import scale
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine

PLANS_DIR = Path(__file__).parent.parent / "plans"
# Shared by all cases, so that none finds the steps of another in a cache.
SEQUENCE_LENGTHS = count(2048, 8)
LLAMA_OVERRIDES = {  # on 16,384 devices behind a switch, as Meta trained it
    "cluster.nodes": 2048,
    "cluster.network.topology": "switch",
    "cluster.network.leaves": None,
    "cluster.network.spines": None,
    "cluster.network.oversubscription": None,
    "parallelism.context": 1,
    "parallelism.data": 128,
    "batch.global": 2048,
}


def main() -> None:
    """Print the CPU time per prediction for each kind of plan change, against a baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--calculon", type=Path, help="a checkout of Calculon")
    options = parser.parse_args()
    gpt3 = Plan.load(PLANS_DIR / "gpt-175b-512gpu.toml")
    next_length_plan = vary_sequence_length(gpt3)
    next_link_plan = vary_bandwidth(gpt3)
    runs = {
        "another model": make_full_result_run(next_length_plan),
        "recurring layout": make_full_result_run(vary_layout(gpt3)),
        "another link": make_full_result_run(next_link_plan),
        "another model, time": make_step_time_run(next_length_plan, "analytical"),
        "another link, time": make_step_time_run(next_link_plan, "analytical"),
        "point of a sweep": make_sweep_run(gpt3),
    }
    if options.calculon:
        runs["Calculon"] = make_calculon_run(options.calculon, gpt3)
    compare("GPT-3 175B on 512, longest path", runs, "Calculon", options.repeats)
    llama = Plan.load(PLANS_DIR / "llama3-405b-2048gpu.toml").replace(LLAMA_OVERRIDES)
    gpt_1t = Plan.load(PLANS_DIR / "gpt-1t-3072gpu.toml")
    gpt_1t_large_batch = gpt_1t.replace({"batch.global": 4 * gpt_1t.batch.global_})
    runs = {
        "GPT-1T on 3,072": make_step_time_run(vary_sequence_length(gpt_1t), "event"),
        "four times the batch": make_step_time_run(
            vary_sequence_length(gpt_1t_large_batch), "event"
        ),
        "Llama-405B on 16,384": make_step_time_run(vary_sequence_length(llama), "event"),
    }
    compare("event engine", runs, BASELINE, options.repeats)


def make_step_time_run(next_plan: Callable[[], Plan], engine: Engine) -> Callable[[], float]:
    """Return a function to benchmark that predicts the step time of `next_plan()`."""

    def run() -> float:
        simulate(next_plan(), engine=engine)
        return 1

    return run


def make_full_result_run(next_plan: Callable[[], Plan]) -> Callable[[], float]:
    """Return a function to benchmark that predicts step time, memory, MFU and breakdown."""

    def run() -> float:
        result = simulate(next_plan(), engine="analytical")
        # Reading these fields forces the lazy parts of the result to be computed.
        assert result.status
        assert result.mfu * result.breakdown.total > 0
        return 1

    return run


def vary_sequence_length(plan: Plan) -> Callable[[], Plan]:
    """Return a factory of plans with a new sequence length each."""
    return lambda: plan.replace({"model.sequence_length": next(SEQUENCE_LENGTHS)})


def vary_layout(plan: Plan) -> Callable[[], Plan]:
    """Return a factory of plans that cycles through six TP and PP sizes."""
    layouts = cycle([(8, 8), (4, 8), (8, 4), (4, 16), (8, 16), (2, 16)])

    def next_plan() -> Plan:
        tp, pp = next(layouts)
        overrides = {"parallelism.tensor": tp, "parallelism.pipeline": pp}
        return plan.replace({**overrides, "parallelism.data": None})

    return next_plan


def vary_bandwidth(plan: Plan) -> Callable[[], Plan]:
    """Return a factory of plans with a new network bandwidth each."""
    rates = count(20_000_000_000, 1_000_000)
    return lambda: plan.replace({"cluster.network.bandwidth": f"{next(rates)} B/s"})


def make_sweep_run(plan: Plan) -> Callable[[], float]:
    """Return a function to benchmark that predicts a sweep of 200 uncached plans."""
    sweep_axes = {
        "parallelism.tensor": [4, 8],
        "parallelism.pipeline": [8, 16],
        "cluster.network.bandwidth": [f"{20 + i} GB/s" for i in range(50)],
    }

    def run() -> float:
        with TemporaryDirectory() as folder:
            os.environ["XDG_CACHE_HOME"] = folder
            return len(scale(plan, sweep_axes, fresh=True).points)

    return run


def make_calculon_run(checkout: Path, plan: Plan) -> Callable[[], float]:
    """Return a function to benchmark that predicts a plan with Calculon."""
    predict = calculon_model.load(checkout)
    execution = calculon_model.to_execution_config(plan)

    def run() -> float:
        predict(execution)
        return 1

    return run


def compare(title: str, runs: dict[str, Callable[[], float]], baseline: str, repeats: int) -> None:
    """Print each run's CPU time and its ratio to the baseline."""
    timed_runs: dict[str, Callable[[], BenchmarkSample]] = {
        name: lambda run=run: time_function(run) for name, run in runs.items()
    }
    if baseline == BASELINE:
        timed_runs[baseline] = time_baseline
    samples = run_interleaved(timed_runs, repeats)
    times = {
        name: [1e3 * sample.cpu / sample.count for sample in run_samples]
        for name, run_samples in samples.items()
    }
    print(f"{title}, {repeats} repeats, median (min … max)")
    for name, run_times in times.items():
        line = f"  {name:<22} {format_median_range(run_times, '.1f')} ms"
        if baseline in times and name != baseline:
            line += f"   x {format_ratio(run_times, times[baseline], '.2f')}"
        print(line)


if __name__ == "__main__":
    main()
