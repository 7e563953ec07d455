"""Compare the speed of the event engine with bare SimPy.

The engine creates one SimPy event per op; extra events for kernels that communication slows down
are not counted. The baseline only yields the same number of timeouts, from one process and from 64,
which gives the heap depth of 64 ranks. The goal is at most twice the baseline's CPU time.

    python benchmarks/event_engine.py [--repeats 9]
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

import simpy
from bench_utils import (
    BenchmarkSample,
    format_median_range,
    format_ratio,
    run_interleaved,
    throughputs,
    time_function,
)

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import OpGraph, build_op_graph
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job, build_job_graph
from rehearsal.simulator.process.garbage_collection import gc_disabled

PLANS_DIR = Path(__file__).parent.parent / "plans"
MAX_TIME_RATIO = 2
NUM_RANKS = 64


def build_gpt3_replica_plan() -> Plan:
    """Return GPT-3 on one replica of 64 GPUs, with TP 8 and PP 8."""
    plan = Plan.load(PLANS_DIR / "gpt-175b-512gpu.toml")
    return plan.replace({"cluster.nodes": 8, "batch.global": 16})


def build_overlapping_plan() -> Plan:
    """Return a Llama 3.1 405B plan whose pipeline sends overlap almost every kernel."""
    plan = Plan.load(PLANS_DIR / "llama3-405b-2048gpu.toml")
    link = {"link": "infiniband-ndr", "adapters_per_node": 8}
    return plan.replace({"cluster.network": link})


def make_bare_simpy_run(num_timeouts: int, num_processes: int) -> Callable[[], float]:
    """Return a function that runs `num_timeouts` SimPy timeouts over `num_processes`."""
    timeouts_per_process = num_timeouts // num_processes

    def loop(environment: simpy.Environment) -> simpy.events.ProcessGenerator:
        for _ in range(timeouts_per_process):
            yield environment.timeout(1.0)

    def run() -> float:
        environment = simpy.Environment()
        for _ in range(num_processes):
            environment.process(loop(environment))
        environment.run()
        return timeouts_per_process * num_processes

    return run


def main() -> None:
    """Print the event engine's CPU time relative to bare SimPy for three large plans."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    repeats = parser.parse_args().repeats
    unfolded = build_job(resolve_plan(build_gpt3_replica_plan()), is_folded=False)
    folded = build_job(resolve_plan(Plan.load(PLANS_DIR / "gpt-1t-3072gpu.toml")))
    overlapping = build_job_graph(build_job(resolve_plan(build_overlapping_plan())))
    assert overlapping.overlap is not None, "this plan's sends must slow down its kernels"
    graphs = {
        f"{NUM_RANKS} ranks, unfolded": build_op_graph(unfolded.workload, unfolded.timings),
        "GPT-1T, folded to 64 ranks": build_op_graph(folded.workload, folded.timings),
        "Llama-405B, sends beside kernels": overlapping,
    }
    for name, graph in graphs.items():
        _compare_with_simpy(name, graph, repeats)


def _compare_with_simpy(name: str, graph: OpGraph, repeats: int) -> None:
    num_events = len(graph.device_time)  # one per op

    def make_engine_run(simulate: Callable[[OpGraph], object]) -> Callable[[], BenchmarkSample]:
        @gc_disabled()  # as in any prediction
        def run() -> float:
            simulate(graph)
            return num_events

        return lambda: time_function(run)

    single_process = make_bare_simpy_run(num_events, 1)
    multi_process = make_bare_simpy_run(num_events, NUM_RANKS)
    samples = run_interleaved(
        {
            "bare": lambda: time_function(single_process),
            "event": make_engine_run(simulate_events),
            "bare 64": lambda: time_function(multi_process),
            "longest path": make_engine_run(compute_longest_path),
        },
        repeats,
    )
    event_rates = {run: throughputs(run_samples) for run, run_samples in samples.items()}
    ratio = format_ratio(event_rates["bare"], event_rates["event"], ".2f")
    multi_process_ratio = format_ratio(event_rates["bare 64"], event_rates["event"], ".2f")
    longest_path_ratio = format_ratio(event_rates["longest path"], event_rates["event"], ".2f")
    print(f"{name}: {num_events:,} events, {repeats} repeats, median (min … max)")
    for label, run in (
        ("bare SimPy, one process", "bare"),
        ("bare SimPy, 64 processes", "bare 64"),
        ("event engine", "event"),
    ):
        print(f"  {label:26}{format_median_range(event_rates[run], ',.0f')} events per CPU second")
    print("  CPU time of the event engine over that of")
    print(f"    bare SimPy, one process   {ratio}   goal {MAX_TIME_RATIO}")
    print(f"    bare SimPy, 64 processes  {multi_process_ratio}")
    print(f"    the longest path          {longest_path_ratio}\n")


if __name__ == "__main__":
    main()
