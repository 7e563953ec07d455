"""How fast is the event engine, measured against SimPy itself?

The engine runs on SimPy and makes one event per op; extra events for kernels that
messages slow are not counted. The reference is a bare SimPy loop that only yields as
many timeouts: in one process, and in 64, whose heap is as deep as that of 64 ranks.
All take turns in one run. The goal is at most twice the CPU time of the bare loop.

    python benchmarks/events.py [--repeats 9]
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

import simpy
from measuring import Sample, interleaved, rates, ratios, spread, timed

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.graph import Graph, build_graph
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import job_graph, prepare
from rehearsal.simulator.process.collector import collector_paused

PLANS = Path(__file__).parent.parent / "plans"
GOAL = 2
NUM_RANKS = 64


def unfolded_plan() -> Plan:
    """GPT-3 on one replica, 64 devices: 8 tensor x 8 pipeline."""
    plan = Plan.load(PLANS / "gpt-175b-512gpu.toml")
    return plan.replace({"cluster.nodes": 8, "batch.global": 16})


def overlapping_plan() -> Plan:
    """Llama 3.1 405B on a switch, where a send is beside almost every kernel."""
    plan = Plan.load(PLANS / "llama3-405b-2048gpu.toml")
    link = {"link": "infiniband-ndr", "adapters_per_node": 8}
    return plan.replace({"cluster.network": link})


def num_events(graph: Graph) -> int:
    """Ops: each ends once."""
    return len(graph.busy)


def bare_loop(num_timeouts: int, num_processes: int) -> Callable[[], float]:
    """A run of processes that share `num_timeouts` timeouts."""
    each = num_timeouts // num_processes

    def loop(environment: simpy.Environment) -> simpy.events.ProcessGenerator:
        for _ in range(each):
            yield environment.timeout(1.0)

    def run() -> float:
        environment = simpy.Environment()
        for _ in range(num_processes):
            environment.process(loop(environment))
        environment.run()
        return each * num_processes

    return run


def main() -> None:
    """Measure, and print ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    repeats = parser.parse_args().repeats
    unfolded = prepare(unfolded_plan(), is_folded=False)
    folded = prepare(Plan.load(PLANS / "gpt-1t-3072gpu.toml"))
    overlapping = job_graph(prepare(overlapping_plan()))
    assert overlapping.pace is not None, "messages slow kernels"
    graphs = {
        f"{NUM_RANKS} ranks, unfolded": build_graph(unfolded.workload, unfolded.prices),
        "GPT-1T, folded to 64 ranks": build_graph(folded.workload, folded.prices),
        "Llama-405B, sends beside kernels": overlapping,
    }
    for name, graph in graphs.items():
        _compare(name, graph, repeats)


def _compare(name: str, graph: Graph, repeats: int) -> None:
    count = num_events(graph)

    def engine(simulate: Callable[[Graph], object]) -> Callable[[], Sample]:
        @collector_paused()  # as in any prediction
        def run() -> float:
            simulate(graph)
            return count

        return lambda: timed(run)

    one, many = bare_loop(count, 1), bare_loop(count, NUM_RANKS)
    samples = interleaved(
        {
            "bare": lambda: timed(one),
            "event": engine(simulate_events),
            "bare 64": lambda: timed(many),
            "longest path": engine(longest_path),
        },
        repeats,
    )
    speed = {run: rates(each) for run, each in samples.items()}
    ratio = ratios(speed["bare"], speed["event"])
    deep = ratios(speed["bare 64"], speed["event"])
    path = ratios(speed["longest path"], speed["event"])
    print(f"{name}: {count:,} events, {repeats} repeats, median (min … max)")
    for label, run in (
        ("bare SimPy, one process", "bare"),
        ("bare SimPy, 64 processes", "bare 64"),
        ("event engine", "event"),
    ):
        print(f"  {label:26}{spread(speed[run], ',.0f')} events per CPU second")
    print("  CPU time of the event engine over that of")
    print(f"    bare SimPy, one process   {spread(ratio, '.2f')}   goal {GOAL}")
    print(f"    bare SimPy, 64 processes  {spread(deep, '.2f')}")
    print(f"    the longest path          {spread(path, '.2f')}\n")


if __name__ == "__main__":
    main()
