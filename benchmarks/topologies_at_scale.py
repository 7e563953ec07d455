"""CPU time and peak RSS of whole commands on large topology graphs, with empty caches.

Each command alternates with `python -c "import numpy, simpy"`, its baseline.

    python benchmarks/topologies_at_scale.py [--repeats 3] [--write FILE] [CASE ...]
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from measuring import Sample, interleaved, process, ratios, spread

from rehearsal import Plan

ROOT = Path(__file__).parent.parent
BASELINE = [sys.executable, "-c", "import numpy, simpy"]


class Case(NamedTuple):
    """A command to measure.

    Fields:
        plan: written to a temporary file.
        goal: upper bound of the CPU time over the baseline's [1].
        arguments: of `simulate`; `{plan}` is that file and `{folder}` its folder.
    """

    plan: Plan
    goal: float
    arguments: tuple[str, ...] = ("{plan}",)


def h100_plan(
    model: str, nodes: int, batch: int, parallelism: dict[str, Any], **network: Any
) -> Plan:
    """A pipelined plan on nodes of 8 H100s with one NDR NIC per GPU."""
    usual = {"zero": 1, "recompute": "full", "balance": "time"}
    return Plan.model_validate(
        {
            "model": {"name": model},
            "batch": {"global": batch, "micro": 1},
            "parallelism": usual | parallelism,
            "cluster": {
                "device": "h100-sxm5-80gb",
                "nodes": nodes,
                "devices_per_node": 8,
                "fabric": "nvlink-4",
                "network": {"link": "infiniband-ndr", "adapters_per_node": 8} | network,
            },
        }
    )


DENSE = {"tensor": 8, "sequence": True, "pipeline": 16}
DEEPSEEK = {"pipeline": 16, "expert": 64}
QWEN = {"tensor": 2, "sequence": True, "pipeline": 8, "expert": 32}
RAILS = {"topology": "rail-optimized", "spines": 16}
HASHED = {"topology": "fat-tree", "k": 8, "multipath": "hashed"}
ECMP = {"multipath": "hashed", "oversubscription": 2}
FAILED = {"failed": [["leaf 0.0", "spine 0"]]}
DRAGONFLY = {"topology": "dragonfly", "a": 32, "h": 16, "p": 16, "g": 26}
CASES = {
    "fat-tree-16k": Case(
        h100_plan("llama3-405b", 2048, 4096, DENSE, topology="fat-tree", k=22), 10
    ),
    "rails-16k": Case(h100_plan("llama3-405b", 2048, 4096, DENSE, groups=64, **RAILS), 10),
    "rails-100k": Case(h100_plan("llama3-405b", 12800, 25600, DENSE, groups=400, **RAILS), 40),
    "experts-on-rails": Case(h100_plan("deepseek-v3", 128, 7680, DEEPSEEK, groups=4, **RAILS), 10),
    "experts-hashed-paths": Case(h100_plan("qwen3-235b-a22b", 64, 2048, QWEN, **HASHED), 20),
    "experts-hashed-rails": Case(
        h100_plan("deepseek-v3", 128, 7680, DEEPSEEK, groups=4, **RAILS, **ECMP), 20
    ),
    "rails-failed-cable": Case(
        h100_plan("llama3-405b", 2048, 4096, DENSE, groups=64, **RAILS, **FAILED), 10
    ),
    "dragonfly-100k": Case(h100_plan("llama3-405b", 12800, 25600, DENSE, **DRAGONFLY), 40),
    "search-on-a-fat-tree": Case(
        h100_plan("qwen3-235b-a22b", 64, 2048, QWEN, topology="fat-tree", k=8),
        60,
        ("search", "{plan}", "--fresh"),
    ),
    "html-on-a-graph": Case(
        Plan.load(ROOT / "plans" / "llama3-405b-2048gpu.toml"),
        30,
        ("{plan}", "--html", "{folder}/page.html"),
    ),
    "learn-200-workers": Case(
        Plan.load(ROOT / "plans" / "downpour-distbelief-1000machines.toml"), 25, ("learn", "{plan}")
    ),
}


def cold(command: list[str]) -> Sample:
    """Run a command with this checkout's code and an empty cache folder."""
    with tempfile.TemporaryDirectory() as cache:
        environment = {
            "PYTHONPATH": str(ROOT),
            "PYTHONDONTWRITEBYTECODE": "",
            "XDG_CACHE_HOME": cache,
        }
        return process(command, environment=environment)


def measure(name: str, repeats: int) -> str:
    """One row of the table."""
    case = CASES[name]
    with tempfile.TemporaryDirectory() as folder:
        plan = Path(folder) / "plan.toml"
        plan.write_text(case.plan.dump())
        arguments = [each.format(plan=plan, folder=folder) for each in case.arguments]
        command = [sys.executable, "-m", "rehearsal", *arguments]
        runs = {"ours": lambda: cold(command), "baseline": lambda: cold(BASELINE)}
        samples = interleaved(runs, repeats)
    ours, baseline = ([sample.cpu for sample in each] for each in samples.values())
    peak = max(sample.peak_rss for sample in samples["ours"])
    return (
        f"{name:<22}{spread(ours):<24}{spread(ratios(ours, baseline)):<24}"
        f"{case.goal:>4g}{peak / 1e6:>9.0f} MB"
    )


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--write", type=Path, help="also save the table")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)}; allowed: {', '.join(CASES)}")
    lines = [f"{'case':<22}{'CPU s':<24}{'over the baseline':<24}goal    peak RSS"]
    print(lines[0])
    for name in options.cases or CASES:
        lines.append(measure(name, options.repeats))
        print(lines[-1], flush=True)
    if options.write:
        options.write.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
