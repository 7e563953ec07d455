"""Measure CPU time and peak RSS of sweeps, searches and reports on topologies, caches empty.

Each command alternates with `python -c "import numpy, simpy"`, its baseline. With `--against`, it
also alternates with the same command in another checkout.

    python benchmarks/topologies_at_scale.py [--repeats 3] [--against CHECKOUT] [CASE ...]
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench_utils import (
    BASELINE,
    BenchmarkSample,
    checkout_environment,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_process,
)
from schemes_on_graphs import GOAL, NETWORKS, SCHEMES, build_plan

from rehearsal import Plan

ROOT = Path(__file__).parent.parent


class CommandCase(NamedTuple):
    """A `simulate` command to benchmark, with its plan and its CPU time goal.

    Fields:
        max_time_ratio: The goal for its CPU time, relative to the baseline.
        arguments: Of `simulate`. `{plan}` is the plan's temporary file, in `{folder}`.
    """

    plan: Plan
    max_time_ratio: float
    arguments: tuple[str, ...] = ("{plan}",)


def h100_plan(
    model: str, num_nodes: int, global_batch: int, parallelism: dict[str, Any], **network: Any
) -> Plan:
    """Build a pipelined plan on nodes of 8 H100s with one NDR NIC per GPU."""
    defaults = {"zero": 1, "recompute": "full", "balance": "time"}
    return Plan.model_validate(
        {
            "model": {"name": model},
            "batch": {"global": global_batch, "micro": 1},
            "parallelism": defaults | parallelism,
            "cluster": {
                "device": "h100-sxm5-80gb",
                "nodes": num_nodes,
                "devices_per_node": 8,
                "fabric": "nvlink-4",
                "network": {"link": "infiniband-ndr", "adapters_per_node": 8} | network,
            },
        }
    )


def a100_plan(model: str, global_batch: int, cluster: dict[str, Any], **tables: Any) -> Plan:
    """Build a plan on 16 nodes of A100s with 100 Gbit/s Ethernet."""
    network = {"link": "ethernet-100"} | cluster.get("network", {})
    cluster = {"device": "a100-sxm4-80gb", "nodes": 16} | cluster | {"network": network}
    sections = {"model": {"name": model}, "batch": {"global": global_batch}, "cluster": cluster}
    return Plan.model_validate(sections | tables)


def list_sweep_arguments(*axes: str) -> tuple[str, ...]:
    """Return the arguments of a sweep of the case's plan."""
    return ("scale", "{plan}", *(f"--over={axis}" for axis in axes))


README_PLAN = Plan.load(ROOT / "plans" / "llama3-70b-64gpu.toml")
SCALING_PLAN = Plan.load(ROOT / "plans" / "scaling-gpt-1.3b.toml")
GRAPHS = "network.topology=ring,wheel,random"
CURVES = (GRAPHS, "scheme=all-reduce,parameter-server,local-sgd,gossip", "period=16", "nodes=4..32")
STUDY_LINKS = "link=ethernet-1,ethernet-10,ethernet-100,infiniband-fdr,infiniband-hdr"
STUDY = ("nodes=1,8,16,64", GRAPHS, "ring_order=auto,rank", STUDY_LINKS)
STUDY_PLANS = [str(ROOT / "plans" / f"scaling-{name}.toml") for name in ("alexnet", "resnet50")]
WEAK_PLOT = ("--weak", "--plot", "{folder}/plot.svg")
DENSE_LAYOUT = {"tensor": 8, "sequence": True, "pipeline": 16}
DEEPSEEK_LAYOUT = {"pipeline": 16, "expert": 64}
QWEN_LAYOUT = {"tensor": 2, "sequence": True, "pipeline": 8, "expert": 32}
RAILS = {"topology": "rail-optimized", "spines": 16}
HASHED_FAT_TREE = {"topology": "fat-tree", "k": 8, "multipath": "hashed"}
ECMP = {"multipath": "hashed", "oversubscription": 2}
FAILED_LINK = {"failed": [["leaf 0.0", "spine 0"]]}
DRAGONFLY = {"topology": "dragonfly", "a": 32, "h": 16, "p": 16, "g": 26}
CASES = {
    "readme-report": CommandCase(README_PLAN, 5),
    "readme-search": CommandCase(README_PLAN, 20, ("search", "{plan}")),
    "readme-curves": CommandCase(SCALING_PLAN, 35, (*list_sweep_arguments(*CURVES), *WEAK_PLOT)),
    "schemes-on-graphs": CommandCase(
        build_plan(32), GOAL, list_sweep_arguments(*NETWORKS, f"scheme={','.join(SCHEMES)}")
    ),
    "study": CommandCase(
        SCALING_PLAN,
        400,
        (*list_sweep_arguments(*STUDY), *STUDY_PLANS, *WEAK_PLOT, "--csv", "{folder}/study.csv"),
    ),
    "stale-synchronous": CommandCase(
        a100_plan(
            "resnet50",
            2048,
            {"devices_per_node": 1, "jitter": 0.2},
            synchronization={"scheme": "stale-synchronous", "bound": 1},
        ),
        10,
    ),
    "32-random-nodes": CommandCase(build_plan(32).replace({"network.topology": "random"}), 15),
    "320-random-nodes": CommandCase(build_plan(320).replace({"network.topology": "random"}), 25),
    "search-on-a-random-graph": CommandCase(
        a100_plan("llama3-8b", 256, {"devices_per_node": 4, "network": {"topology": "random"}}),
        60,
        ("search", "{plan}"),
    ),
    "fat-tree-16k": CommandCase(
        h100_plan("llama3-405b", 2048, 4096, DENSE_LAYOUT, topology="fat-tree", k=22), 10
    ),
    "rails-16k": CommandCase(
        h100_plan("llama3-405b", 2048, 4096, DENSE_LAYOUT, groups=64, **RAILS), 10
    ),
    "rails-100k": CommandCase(
        h100_plan("llama3-405b", 12800, 25600, DENSE_LAYOUT, groups=400, **RAILS), 40
    ),
    "experts-on-rails": CommandCase(
        h100_plan("deepseek-v3", 128, 7680, DEEPSEEK_LAYOUT, groups=4, **RAILS), 10
    ),
    "experts-hashed-paths": CommandCase(
        h100_plan("qwen3-235b-a22b", 64, 2048, QWEN_LAYOUT, **HASHED_FAT_TREE), 20
    ),
    "experts-hashed-rails": CommandCase(
        h100_plan("deepseek-v3", 128, 7680, DEEPSEEK_LAYOUT, groups=4, **RAILS, **ECMP), 20
    ),
    "rails-failed-cable": CommandCase(
        h100_plan("llama3-405b", 2048, 4096, DENSE_LAYOUT, groups=64, **RAILS, **FAILED_LINK), 10
    ),
    "dragonfly-100k": CommandCase(
        h100_plan("llama3-405b", 12800, 25600, DENSE_LAYOUT, **DRAGONFLY), 40
    ),
    "search-on-a-fat-tree": CommandCase(
        h100_plan("qwen3-235b-a22b", 64, 2048, QWEN_LAYOUT, topology="fat-tree", k=8),
        90,
        ("search", "{plan}", "--fresh"),
    ),
    "search-on-a-leaf-spine": CommandCase(
        Plan.load(ROOT / "plans" / "llama3-405b-2048gpu.toml"), 60, ("search", "{plan}", "--fresh")
    ),
    "html-on-a-graph": CommandCase(
        Plan.load(ROOT / "plans" / "llama3-405b-2048gpu.toml"),
        30,
        ("{plan}", "--html", "{folder}/page.html"),
    ),
    "learn-200-workers": CommandCase(
        Plan.load(ROOT / "plans" / "downpour-distbelief-1000machines.toml"), 25, ("learn", "{plan}")
    ),
}


def run_cold(command: list[str], root: Path) -> BenchmarkSample:
    """Run a command with a checkout's code and an empty cache folder."""
    with tempfile.TemporaryDirectory() as cache:
        environment = checkout_environment(root) | {"XDG_CACHE_HOME": cache}
        return time_process(command, environment=environment)


def measure_case(name: str, repeats: int, other: Path | None) -> str:
    """Measure one command's CPU time and peak RSS, and return them as a line of text."""
    case = CASES[name]
    with tempfile.TemporaryDirectory() as folder:
        plan = Path(folder) / "plan.toml"
        case.plan.save(plan)  # only the keys that are set, which an older checkout knows too
        arguments = [argument.format(plan=plan, folder=folder) for argument in case.arguments]
        command = [sys.executable, "-P", "-m", "rehearsal", *arguments]
        runs = {"ours": partial(run_cold, command, ROOT), BASELINE: time_baseline}
        if other:
            runs["other"] = partial(run_cold, command, other)
        samples = run_interleaved(runs, repeats)
    times = cpu_times_by_run(samples)
    ratio = format_ratio(times["ours"], times[BASELINE])
    other_ratio = format_ratio(times["other"], times[BASELINE]) if other else ""
    peak = max(sample.peak_rss for sample in samples["ours"])
    return (
        f"{name:<26}{format_median_range(times['ours']):<24}{ratio:<24}"
        f"{case.max_time_ratio:>4g}{peak / 1e6:>9.0f} MB    {other_ratio}"
    ).rstrip()


def main() -> None:
    """Print the CPU time and peak RSS of each selected command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--against", type=Path, help="another checkout, to measure beside this")
    parser.add_argument("--write", type=Path, help="also save the table")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)}; allowed: {', '.join(CASES)}")
    header = f"{'case':<26}{'CPU s':<24}{'over the baseline':<24}goal    peak RSS"
    lines = [f"{header}    the other checkout" if options.against else header]
    print(lines[0])
    for name in options.cases or CASES:
        lines.append(measure_case(name, options.repeats, options.against))
        print(lines[-1], flush=True)
    if options.write:
        options.write.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
