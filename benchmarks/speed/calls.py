"""Measure the CPU time of calls in a process that has imported Rehearsal, such as a notebook.

    python -m benchmarks.speed.calls [CASE ...] [--repeats 5]

A case times several variants in turn, and divides each by its last one. That is either a simpler
call, or a process that runs `import numpy, simpy`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Generator
from functools import partial
from itertools import count, cycle
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import build_parser
from benchmarks.speed.jobs import GRPO_STALENESS, build_grpo_plan, load_plan
from benchmarks.timing import (
    BASELINE,
    BenchmarkSample,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_function,
)
from rehearsal import Plan, explore, plot_timeline, scale, simulate
from rehearsal.simulator.output.plot.style import figure_to_svg
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers import scheme_cycle

Runs = dict[str, Callable[[], BenchmarkSample]]

# Shared by all variants, so that none finds the result of another in a cache.
SERIAL_NUMBERS = count()
LLAMA_ON_16K_GPUS = {  # behind a switch, in the layout in which Meta trained it
    "cluster.nodes": 2048,
    "cluster.network.topology": "switch",
    "cluster.network.leaves": None,
    "cluster.network.spines": None,
    "cluster.network.oversubscription": None,
    "parallelism.context": 1,
    "parallelism.data": 128,
    "batch.global": 2048,
}
EXPLORE_CHANGES = {
    "nodes": "16",
    "global batch": "256",
    "GPU": "h200-sxm-141gb",
    "seq. length": "4096",
    "CP": "1",
    "TP": "8",
    "micro-batch": "2",
    "network": "roce-400",
    "checkpointing": "full",
    "model": "llama3-8b",
    "PP": "1",
    "scheme": "diloco",
    "ZeRO stage": "0",
}
PICTURE_SCHEMES: dict[str, dict[str, Any]] = {
    "all-reduce": {},
    "parameter-server": {},
    "downpour": {"n_push": 5, "n_fetch": 5},
    "stale-synchronous": {"bound": 3},
    "local-sgd": {"period": 16},
    "gossip": {},
}
PIPELINE = {"model": "llama2-13b", "tensor": 2, "pipeline": 4, "zero": 1, "batch.global": 256}
LARGE = {"model": "llama3-70b", "tensor": 8, "pipeline": 8, "zero": 1, "batch.global": 1024}
STAGES = {"parallelism.balance": "time"}
BATCH = {"batch.balance": "time"}
# The nodes of eight GPUs, the job, and what the mixed cluster balances.
MIXED_JOBS: dict[str, tuple[int, dict[str, Any], dict[str, str]]] = {
    "pipeline": (4, PIPELINE, {}),
    "balanced-pipeline": (4, PIPELINE, STAGES),
    "large-pipeline": (128, LARGE, {}),
    "balanced-large-pipeline": (128, LARGE, STAGES),
    "balanced-interleaved": (128, LARGE | {"schedule": "interleaved", "virtual_stages": 2}, STAGES),
    "balanced-replicas": (128, LARGE | {"order": "tensor-pipeline-data"}, BATCH),
    "balanced-zero-1": (128, {"model": "llama3.2-1b", "zero": 1, "batch.global": 16384}, BATCH),
    "fsdp": (128, {"model": "llama3-8b", "zero": 3, "batch.global": 4096}, {}),
    "balanced-diloco": (16, PIPELINE | {"scheme": "diloco", "workers": 4, "period": 50}, STAGES),
}


def time_call(function: Callable[..., object], *arguments: Any) -> BenchmarkSample:
    """Time one call, whatever it returns."""

    def call() -> float:
        function(*arguments)
        return 1

    return time_function(call)


def clear_caches() -> None:
    """Make the simulator forget all earlier predictions."""
    for name, module in list(sys.modules.items()):
        if name.startswith("rehearsal.simulator."):
            for value in vars(module).values():
                if hasattr(value, "cache_clear") and not isinstance(value, type):
                    value.cache_clear()


def change_length(plan: Plan) -> Plan:
    """Return the plan with a sequence length that no earlier call had."""
    return plan.replace(sequence_length=2048 + 8 * next(SERIAL_NUMBERS))


def build_what_ifs() -> Runs:
    """Change GPT-3 175B on 512 GPUs in ways that reuse its schedule, on the analytical engine."""
    plan = load_plan("gpt-175b-512gpu")
    layouts = cycle([(8, 8), (4, 8), (8, 4), (4, 16), (8, 16), (2, 16)])

    def change_layout() -> Plan:
        tensor, pipeline = next(layouts)
        return plan.replace({"tensor": tensor, "pipeline": pipeline, "parallelism.data": None})

    def change_link() -> Plan:
        return plan.replace({"network.bandwidth": f"{20_000 + next(SERIAL_NUMBERS)} MB/s"})

    def predict(change: Callable[[], Plan]) -> None:
        result = simulate(change(), engine="analytical")
        # These fields are computed when they are first read.
        assert result.status
        assert result.mfu * result.breakdown.total > 0

    def sweep() -> float:
        rates = [f"{rate} GB/s" for rate in range(20, 70)]
        axes = {"tensor": [4, 8], "pipeline": [8, 16], "network.bandwidth": rates}
        return len(scale(plan, axes, fresh=True).points)

    return {
        "another sequence length": partial(time_call, predict, partial(change_length, plan)),
        "one of six layouts": partial(time_call, predict, change_layout),
        "another link rate": partial(time_call, predict, change_link),
        "one of 200 sweep points": partial(time_function, sweep),
        BASELINE: time_baseline,
    }


def build_large_steps() -> Runs:
    """Predict the step time of thousands of GPUs on the event engine."""
    gpt = load_plan("gpt-1t-3072gpu")
    plans = {
        "GPT-1T on 3,072 GPUs": gpt,
        "four times its batch": gpt.replace({"batch.global": 4 * gpt.batch.global_}),
        "Llama 405B on 16,384 GPUs": load_plan("llama3-405b-2048gpu").replace(LLAMA_ON_16K_GPUS),
    }

    def predict(plan: Plan) -> None:
        simulate(change_length(plan), engine="event")

    runs: Runs = {name: partial(time_call, predict, plan) for name, plan in plans.items()}
    return runs | {BASELINE: time_baseline}


def build_rl_steps() -> Runs:
    """Predict GRPO on 1,024 GPUs with new response lengths, including its JSON report."""

    def predict(plan: Plan) -> None:
        extra = 16 * next(SERIAL_NUMBERS)
        changed = plan.replace(response_length=3000 + extra, max_response_length=7992 + extra)
        simulate(changed).to_json()

    runs: Runs = {}
    for name, staleness in GRPO_STALENESS.items():
        runs[name] = partial(time_call, predict, build_grpo_plan(staleness))
    return runs | {BASELINE: time_baseline}


def time_explore(pick: Callable[[list[float]], float]) -> BenchmarkSample:
    """Time each change in a new `explore` panel, and return the one that `pick` selects."""
    clear_caches()
    panel = explore(load_plan("llama3-70b-64gpu"))
    inputs = {}
    pending = [panel.widget]
    for widget in pending:
        pending += getattr(widget, "children", ())
        inputs[getattr(widget, "description", "")] = widget
    times = []
    for label, value in EXPLORE_CHANGES.items():
        previous_plan = panel.plan
        times.append(time_call(setattr, inputs[label], "value", value).cpu)
        assert panel.plan != previous_plan, f"{label} = {value} is not valid"
    return BenchmarkSample(pick(times), pick(times))


def build_explore_changes() -> Runs:
    """Change one control of `explore` after another, and wait for the new figures."""
    return {
        "the median change": partial(time_explore, median),
        "the slowest change": partial(time_explore, max),
        BASELINE: time_baseline,
    }


def d_psgd(w: Any) -> Generator[Any, Any, None]:
    """Average with all neighbors after every step."""
    for _ in w.rounds():
        yield w.step()
        w.params = yield w.neighbor_average(w.params)


def build_scheme_function(topology: str) -> Runs:
    """Predict D-PSGD on 1,024 workers as a function, and as the built-in scheme."""
    plan = load_plan("scaling-gpt-1.3b").replace(nodes=1024, global_=8192, topology=topology)

    def predict(scheme: Any) -> None:
        scheme_cycle.record_program.cache_clear()  # the cache would hide its cost
        simulate(plan.replace(scheme=scheme))

    return {
        "function": partial(time_call, predict, d_psgd),
        "built-in": partial(time_call, predict, "gossip"),
    }


def build_picture(scheme: str) -> Runs:
    """Draw 1,000 workers, of which one is slow, as an SVG; and predict them."""
    plan = load_plan("scaling-resnet50").replace(nodes=1000, global_=128_000, scheme=scheme)
    plan = plan.replace(PICTURE_SCHEMES[scheme], stragglers=[{"nodes": [617], "slowdown": 2}])
    result = simulate(plan)
    return {
        "picture": partial(time_call, lambda: figure_to_svg(plot_timeline(result))),
        # The nodes of a synchronous job are simulated only when the JSON or a report reads them.
        "prediction": partial(time_call, lambda: Prediction.to_json(simulate(plan))),
    }


def build_algorithm_selection(size: str) -> Runs:
    """Predict an all-reduce on a random graph of 1,024 hosts, with `auto` and with a ring."""

    def predict(algorithm: str) -> None:
        network = {"link": "infiniband-hdr", "topology": "random-regular", "degree": 6}
        network["seed"] = next(SERIAL_NUMBERS)  # a graph's routes and ring orders are cached
        cluster = {"device": "a100", "nodes": 1024, "gpus_per_node": 1, "network": network}
        collective = {"pattern": "all-reduce", "size": size, "algorithm": algorithm}
        plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
        predict_collective(plan)

    return {name: partial(time_call, predict, name) for name in ("auto", "ring")}


def build_mixed_gpus(name: str, read: Callable[[Any], object]) -> Runs:
    """Predict a job on H100s and A100s, and on H100s alone, with empty caches."""
    num_nodes, job, balance = MIXED_JOBS[name]
    keys = job | {"micro": 1, "gpus_per_node": 8, "link": "infiniband-hdr"}
    num_workers = job.get("workers", 1)
    worker_nodes = num_nodes // num_workers
    # A boundary within a stage gives its replicas two classes.
    num_fast = worker_nodes // 2 + worker_nodes // 32
    groups = [
        {"device": "h100", "nodes": num_fast},
        {"device": "a100", "nodes": worker_nodes - num_fast},
    ]

    def time_plan(cluster: dict[str, Any]) -> BenchmarkSample:
        clear_caches()
        return time_call(lambda: read(simulate(Plan.from_mapping({}, keys | cluster))))

    return {
        "mixed": partial(time_plan, {"cluster.groups": groups * num_workers} | balance),
        "uniform": partial(time_plan, {"cluster.device": "h100", "cluster.nodes": num_nodes}),
    }


def list_cases() -> dict[str, Callable[[], Runs]]:
    """Return the function that builds each case's variants."""
    cases: dict[str, Callable[[], Runs]] = {
        "what-ifs": build_what_ifs,
        "large-steps": build_large_steps,
        "rl-steps": build_rl_steps,
        "explore": build_explore_changes,
        "selection/large": partial(build_algorithm_selection, "64 MiB"),
        "selection/small": partial(build_algorithm_selection, "64 kB"),
    }
    for topology in ("switch", "ring", "wheel", "random"):
        cases[f"scheme-function/{topology}"] = partial(build_scheme_function, topology)
    for scheme in PICTURE_SCHEMES:
        cases[f"picture/{scheme}"] = partial(build_picture, scheme)
    for name in MIXED_JOBS:
        cases[f"mixed-prediction/{name}"] = partial(build_mixed_gpus, name, lambda r: r.fits)
    for name in MIXED_JOBS:
        cases[f"mixed-report/{name}"] = partial(build_mixed_gpus, name, lambda r: r.text())
    return cases


def print_case(name: str, runs: Runs, repeats: int) -> None:
    """Print each variant's CPU time per call, and its ratio to the last variant's."""
    times = {}
    for label, samples in run_interleaved(runs, repeats).items():
        times[label] = [1e3 * sample.cpu / sample.count for sample in samples]
    reference, reference_times = times.popitem()
    print(f"{name}: CPU time, and ÷ {reference} ({median(reference_times):,.0f} ms)")
    for label, own_times in times.items():
        cpu_time = f"{format_median_range(own_times, ',.1f')} ms"
        print(f"  {label:<28}{cpu_time:<36}{format_ratio(own_times, reference_times)}", flush=True)


def main() -> None:
    """Measure the cases that the command line names, or all."""
    cases = list_cases()
    parser = build_parser(__doc__)
    parser.epilog = "\n  ".join(["cases (the part before a slash selects several):", *cases])
    parser.add_argument("names", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    selected = []
    for name in options.names or cases:
        matches = [case for case in cases if name in (case, case.partition("/")[0])]
        if not matches:
            parser.error(f"unknown case {name}; --help lists them")
        selected += matches
    with TemporaryDirectory() as cache_dir:
        # The CPU time of a sweep's workers would go uncounted.
        os.environ.update(XDG_CACHE_HOME=cache_dir, LOKY_MAX_CPU_COUNT="1")
        for name in selected:
            print_case(name, cases[name](), options.repeats)


if __name__ == "__main__":
    main()
