"""CPU time of one prediction in a running process, with warm caches.

GPT-3 175B on 512 GPUs with the analytical engine: with a new sequence length, with one
of six recurring layouts, with a new link rate, and as one of the 200 points of a sweep.
All of these reuse the schedule; `new_layouts.py` measures layouts that are new. Then
plans of thousands of GPUs with the event engine, beside `import numpy, simpy`.

    python benchmarks/predictions.py [--repeats 9] [--calculon PATH]
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable
from itertools import count, cycle
from pathlib import Path
from tempfile import TemporaryDirectory

import calculon_model
from measuring import Sample, interleaved, process, ratios, spread, timed

from rehearsal.simulator.analyses.scaling.sweep import scale
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine

PLANS = Path(__file__).parent.parent / "plans"
IMPORTS = [sys.executable, "-c", "import numpy, simpy"]
LLAMA = {  # on 16,384 devices behind a switch, as Meta trained it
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
    """Measure, and print ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--calculon", type=Path, help="a checkout of Calculon")
    options = parser.parse_args()
    small = Plan.load(PLANS / "gpt-175b-512gpu.toml")
    lengths, links = other_lengths(small), other_links(small)
    runs = {
        "another model": explained(lengths),
        "recurring layout": explained(other_splits(small)),
        "another link": explained(links),
        "another model, time": predicted(lengths, "analytical"),
        "another link, time": predicted(links, "analytical"),
        "point of a sweep": swept(small),
    }
    if options.calculon:
        runs["Calculon"] = calculon(options.calculon, small)
    compare("GPT-3 175B on 512, longest path", runs, "Calculon", options.repeats)
    llama = Plan.load(PLANS / "llama3-405b-2048gpu.toml").replace(LLAMA)
    large = Plan.load(PLANS / "gpt-1t-3072gpu.toml")
    longer = large.replace({"batch.global": 4 * large.batch.global_})
    runs = {
        "GPT-1T on 3,072": predicted(other_lengths(large), "event"),
        "four times the batch": predicted(other_lengths(longer), "event"),
        "Llama-405B on 16,384": predicted(other_lengths(llama), "event"),
    }
    compare("event engine", runs, "import numpy, simpy", options.repeats)


def predicted(next_plan: Callable[[], Plan], engine: Engine) -> Callable[[], float]:
    """A run that predicts one plan."""

    def run() -> float:
        simulate(next_plan(), engine=engine)
        return 1

    return run


def explained(next_plan: Callable[[], Plan]) -> Callable[[], float]:
    """A run that predicts one plan by the longest path, with its memory and parts."""

    def run() -> float:
        result = simulate(next_plan(), engine="analytical")
        assert result.status
        assert result.mfu * result.breakdown.total > 0
        return 1

    return run


def other_lengths(plan: Plan) -> Callable[[], Plan]:
    """Plans that differ in the length of their samples."""
    lengths = count(2048, 8)
    return lambda: plan.replace({"model.sequence_length": next(lengths)})


def other_splits(plan: Plan) -> Callable[[], Plan]:
    """Plans of one model that differ in how they are divided."""
    splits = cycle([(8, 8), (4, 8), (8, 4), (4, 16), (8, 16), (2, 16)])

    def next_plan() -> Plan:
        tensor, pipeline = next(splits)
        keys = {"parallelism.tensor": tensor, "parallelism.pipeline": pipeline}
        return plan.replace({**keys, "parallelism.data": None})

    return next_plan


def other_links(plan: Plan) -> Callable[[], Plan]:
    """Plans that differ in the bandwidth of their network alone."""
    rates = count(20_000_000_000, 1_000_000)
    return lambda: plan.replace({"cluster.network.bandwidth": f"{next(rates)} B/s"})


def swept(plan: Plan) -> Callable[[], float]:
    """A run that predicts 200 points of a sweep, none of them known."""
    over = {
        "parallelism.tensor": [4, 8],
        "parallelism.pipeline": [8, 16],
        "cluster.network.bandwidth": [f"{20 + number} GB/s" for number in range(50)],
    }

    def run() -> float:
        with TemporaryDirectory() as folder:
            os.environ["XDG_CACHE_HOME"] = folder
            return len(scale(plan, over, fresh=True).points)

    return run


def calculon(checkout: Path, plan: Plan) -> Callable[[], float]:
    """A run that predicts a plan's layout with Calculon's model."""
    predict, execution = calculon_model.load(checkout), calculon_model.execution(plan)

    def run() -> float:
        predict(execution)
        return 1

    return run


def compare(title: str, runs: dict[str, Callable[[], float]], yardstick: str, repeats: int) -> None:
    """Print CPU time of each run, and its ratio to the yardstick."""
    steps: dict[str, Callable[[], Sample]] = {
        name: lambda run=run: timed(run) for name, run in runs.items()
    }
    if yardstick not in steps and yardstick.startswith("import"):
        steps[yardstick] = lambda: process(IMPORTS, environment={})
    samples = interleaved(steps, repeats)
    times = {
        name: [1e3 * each.cpu / each.count for each in found] for name, found in samples.items()
    }
    print(f"{title}, {repeats} repeats, median (min … max)")
    for name, each in times.items():
        line = f"  {name:<22} {spread(each, '.1f')} ms"
        if yardstick in times and name != yardstick:
            line += f"   x {spread(ratios(each, times[yardstick]), '.2f')}"
        print(line)


if __name__ == "__main__":
    main()
