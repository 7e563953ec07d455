"""Measure the CPU time of a sweep over topologies, links and schemes, against an import.

Each sweep is a new process that ignores cached results. Its CPU time includes that of its workers.

    python benchmarks/schemes_on_graphs.py [--repeats 3] [--nodes 32]
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench_utils import (
    BASELINE,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_process,
)

from rehearsal import Plan

GOAL = 35
SCHEMES = ("all-reduce", "parameter-server", "asynchronous", "local-sgd", "gossip")
NETWORKS = ("network.topology=ring,wheel,random,star", "link=ethernet-10,infiniband-edr")
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}


def build_plan(nodes: int) -> Plan:
    """Return GPT-2 XL on nodes of one A100, with one micro-batch each."""
    return Plan.from_mapping(
        {
            "model": {"name": "gpt2-xl"},
            "batch": {"global": 8 * nodes, "micro": 8},
            "training": {"library": "ddp"},
            "cluster": {"gpu": "a100", "nodes": nodes, "network": {"link": "ethernet-10"}},
        }
    )


def main() -> None:
    """Print the CPU time of the sweep with and without a plot, and its ratio to the baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=32)
    parser.add_argument("--schemes", nargs="+", default=SCHEMES)
    options = parser.parse_args()
    with TemporaryDirectory() as folder:
        path = Path(folder, "plan.toml")
        path.write_text(build_plan(options.nodes).dump(), encoding="utf-8")
        sweep = ["-m", "rehearsal", "scale", str(path), "--fresh"]
        sweep += [f"--over={values}" for values in NETWORKS]
        sweep.append(f"--over=scheme={','.join(options.schemes)}")
        commands = {
            "sweep": sweep,
            "with --plot": [*sweep, "--plot", str(Path(folder, "schemes.png"))],
        }
        runs = {
            name: partial(time_process, [sys.executable, *arguments], environment=ENVIRONMENT)
            for name, arguments in commands.items()
        }
        times = cpu_times_by_run(
            run_interleaved({BASELINE: time_baseline, **runs}, options.repeats)
        )
    print(f"GPT-2 XL on {options.nodes} nodes: CPU seconds, x the import (goal: {GOAL})")
    for name, values in times.items():
        ratio = format_ratio(values, times[BASELINE])
        print(f"  {name:<22}{format_median_range(values):<28}{ratio}")


if __name__ == "__main__":
    main()
