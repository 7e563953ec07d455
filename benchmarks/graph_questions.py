"""Time questions about jobs on topology graphs, and the README's commands, against a checkout.

Each figure is the CPU time of a whole command on one core, with an empty cache. Start-up is left
out: the clock starts once all of Rehearsal's predicting modules, NumPy and SciPy are imported.

    python benchmarks/graph_questions.py CHECKOUT [--repeats 3] [--only NAME ...]
"""

from __future__ import annotations

import argparse
import re
import shlex
from functools import partial
from pathlib import Path
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory

from bench_utils import (
    BenchmarkSample,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_uncached,
)
from topologies_at_scale import CASES

from rehearsal import Plan

ROOT = Path(__file__).parents[1]
TIMED_COMMAND = """
import importlib, pathlib, pkgutil, sys, time
import networkx, scipy.sparse.csgraph
import rehearsal.simulator
from rehearsal.simulator.cli import main
for module in pkgutil.walk_packages(rehearsal.simulator.__path__, "rehearsal.simulator."):
    importlib.import_module(module.name)
time_file = pathlib.Path(sys.argv.pop())
start = time.process_time()
try:
    main()
finally:
    time_file.write_text(str(time.process_time() - start))
"""
MEGATRON = {"library": "megatron-lm", "micro": 1, "sequence_length": 4096, "pipeline": 4}
H100 = {"device": "h100", "gpus_per_node": 8, "link": "infiniband-ndr"}
RAILS = {"topology": "rail-optimized", "network.groups": 64, "nodes": 2048}
LEAF_SPINE = {"topology": "leaf-spine", "oversubscription": 2, "nodes": 128}
EXPERTS = {"model.name": "qwen3-30b-a3b", "batch.global": 32768, "expert": 16}
DENSE = {"model.name": "llama3-70b", "batch.global": 2048, "tensor": 8}
QUESTIONS = {
    "report-on-rails": (Plan(MEGATRON | H100 | RAILS | EXPERTS), "{}"),
    "report-on-leaf-spine": (Plan(MEGATRON | H100 | LEAF_SPINE | DENSE), "{}"),
    "search-on-a-random-graph": (CASES["search-on-a-random-graph"].plan, "search {}"),
    "weak-scaling-of-405b": (
        Plan.load(ROOT / "plans" / "llama3-405b-2048gpu.toml"),
        "scale {} --weak --over nodes=512,1024,2048 --over link=infiniband-ndr,roce-400",
    ),
}


def list_commands(folder: Path) -> dict[str, list[str]]:
    """Return the arguments of each command by its name, and write their plans into `folder`."""
    commands = {}
    for name, (plan, command) in QUESTIONS.items():
        path = folder / f"{name}.toml"
        plan.save(path)
        commands[name] = [word.format(path) for word in command.split()]
    readme = (ROOT / "README.md").read_text("utf-8")
    for number, line in enumerate(re.findall(r"^simulate (.*plans/.*)", readme, re.MULTILINE), 1):
        words = shlex.split(line, comments=True)
        words = [word.replace("plans/", f"{ROOT}/plans/") for word in words]
        commands[f"readme-{number}"] = [word.replace("docs/", f"{folder}/") for word in words]
    return commands


def time_command(arguments: list[str], checkout: Path, folder: Path) -> BenchmarkSample:
    """Return the CPU time of a command after its start-up."""
    time_file = folder / "time"
    whole = time_uncached(["-c", TIMED_COMMAND, *arguments, str(time_file)], checkout)
    return BenchmarkSample(float(time_file.read_text()), whole.wall, peak_rss=whole.peak_rss)


def main() -> None:
    """Print each command's CPU time, its ratio to the other checkout, and both peaks of memory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", nargs="+")
    options = parser.parse_args()
    print(f"{'question':<26}{'CPU seconds':<24}{'x the other':<24}MB here and there")
    with TemporaryDirectory() as folder_name:
        folder = Path(folder_name)
        commands = list_commands(folder)
        for name in options.only or commands:
            roots = {"this": ROOT, "other": options.checkout}
            runs = {
                key: partial(time_command, commands[name], root, folder)
                for key, root in roots.items()
            }
            try:
                samples = run_interleaved(runs, options.repeats)
            except CalledProcessError as error:  # an older release may lack a key
                print(f"{name:<26}exit code {error.returncode} in one checkout")
                continue
            times = cpu_times_by_run(samples)
            ratio = format_ratio(times["this"], times["other"], ".2f")
            memory = ", ".join(f"{each[0].peak_rss / 1e6:.0f}" for each in samples.values())
            print(
                f"{name:<26}{format_median_range(times['this']):<24}{ratio:<24}{memory}", flush=True
            )


if __name__ == "__main__":
    main()
