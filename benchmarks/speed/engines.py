"""Compare the speed of the engines with a bare SimPy loop that yields as many timeouts.

    python -m benchmarks.speed.engines [CASE ...] [--repeats 9]

`steps` runs three large steps on the event engine, which creates one SimPy event per op. Extra
events for kernels that communication slows down are not counted. The bare loop runs as one process
and as 64, which gives the heap depth of 64 ranks.

In `updates`, 1,000 asynchronous workers push and pull 244 MB to and from 64 servers on a 10 Gbit/s
switch, and in `updates-on-a-fat-tree` on that graph. The bare loop has 1,000 processes, and four
timeouts per update: one for the step, one per message and one at the server.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import simpy

from benchmarks import build_parser
from benchmarks.speed.jobs import load_plan
from benchmarks.timing import (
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
from rehearsal.simulator.prediction.workers.schemes.asynchronous_sgd import AsynchronousScheme
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context
from rehearsal.simulator.process.garbage_collection import gc_disabled

NUM_WORKERS = 1_000
FAT_TREE = {"topology": "fat-tree", "k": 18}  # with hosts to spare for servers
TIMEOUTS_PER_UPDATE = 4
NUM_RANKS = 64


def build_gpt3_replica_plan() -> Plan:
    """Return GPT-3 on one replica of 64 GPUs, with TP 8 and PP 8."""
    plan = load_plan("gpt-175b-512gpu")
    return plan.replace({"cluster.nodes": 8, "batch.global": 16})


def build_overlapping_plan() -> Plan:
    """Return a Llama 3.1 405B plan whose pipeline sends overlap almost every kernel."""
    plan = load_plan("llama3-405b-2048gpu")
    link = {"link": "infiniband-ndr", "nics_per_node": 8}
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


def compare_steps(repeats: int) -> None:
    """Print the event engine's CPU time relative to bare SimPy for three large plans."""
    unfolded = build_job(resolve_plan(build_gpt3_replica_plan()), is_folded=False)
    folded = build_job(resolve_plan(load_plan("gpt-1t-3072gpu")))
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
    print(f"    bare SimPy, one process   {ratio}")
    print(f"    bare SimPy, 64 processes  {multi_process_ratio}")
    print(f"    the longest path          {longest_path_ratio}\n")


def build_asynchronous_plan(*, is_on_graph: bool) -> Plan:
    """Build an AlexNet plan, whose 244 MB updates saturate the servers' ports."""
    return Plan.from_mapping(
        {
            "model": {"name": "alexnet"},
            "batch": {"global": 128 * NUM_WORKERS, "micro": 128},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "asynchronous", "servers": 64, "dedicated_servers": True},
            "cluster": {
                "device": "k40",
                "nodes": NUM_WORKERS,
                "network": {"link": "ethernet-10", **(FAT_TREE if is_on_graph else {})},
            },
        }
    )


def compare_updates(repeats: int, *, is_on_graph: bool) -> None:
    """Print the simulated parameter updates per CPU second, against bare SimPy."""
    plan = resolve_plan(build_asynchronous_plan(is_on_graph=is_on_graph))
    run_config = build_simulation_context(plan, engine="event", seed=0)

    def run() -> float:
        return sum(worker.steps for worker in AsynchronousScheme(run_config).simulate().workers)

    num_updates = int(run())
    loop = make_bare_simpy_run(TIMEOUTS_PER_UPDATE * num_updates, NUM_WORKERS)
    samples = run_interleaved(
        {"updates": lambda: time_function(run), "bare": lambda: time_function(loop)}, repeats
    )
    update_rates = throughputs(samples["updates"])
    baseline_rates = [rate / TIMEOUTS_PER_UPDATE for rate in throughputs(samples["bare"])]
    network = "a fat-tree" if is_on_graph else "a switch"
    print(f"{num_updates:,} updates on {network}, {repeats} repeats, median (min … max)")
    print(f"  bare loop, 1,000 processes  {format_median_range(baseline_rates, ',.0f')} /s of CPU")
    print(f"  updates                     {format_median_range(update_rates, ',.0f')} /s of CPU")
    print(f"  updates / bare loop         {format_ratio(update_rates, baseline_rates)}")


CASES = {
    "steps": compare_steps,
    "updates": partial(compare_updates, is_on_graph=False),
    "updates-on-a-fat-tree": partial(compare_updates, is_on_graph=True),
}


def main() -> None:
    """Measure the cases that the command line names, or all."""
    parser = build_parser(__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--repeats", type=int, default=9)
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    for name in options.cases or CASES:
        CASES[name](options.repeats)


if __name__ == "__main__":
    main()
