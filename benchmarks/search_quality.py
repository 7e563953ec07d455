"""Compare the winner of `search` with layouts that it did not generate.

For each seeded job, two references are predicted one by one:

* random layouts that are valid and that the job's library supports;
* every layout that differs from the winner in one key.

    python benchmarks/search_quality.py [--jobs 30] [--layouts 500] [--cache FILE]

`--published` instead compares the winner with the layout of the largest run of each
published table, which the search is not told. `--speed` times a search for DeepSeek-V3.

The sampler uses only the plan validator and shares no code with the search. A layout
is skipped if it is close to OOM, or if the passes of its busiest GPU alone take longer
than the best step so far.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import resource
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, get_args

from rehearsal import Plan, search, simulate
from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.scoring.score import row_plan
from rehearsal.simulator.analyses.search.job import Job
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.libraries import unsupported
from rehearsal.simulator.planning.rules.tokens import num_experts
from rehearsal.simulator.planning.tables.value_types import ORDERS, RECOMPUTED, Schedule
from rehearsal.simulator.prediction.memory.fit import fit
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.process.collector import collector_paused

Layout = dict[str, Any]

# Model, and the smallest and largest number of GPUs as powers of two.
FAMILIES = {
    "dense": [
        ("gpt2-xl", 3, 6),
        ("llama3-8b", 3, 9),
        ("llama2-13b", 4, 9),
        ("llama3-70b", 6, 12),
        ("gpt3-175b", 8, 13),
        ("llama3-405b", 12, 14),
    ],
    "moe": [
        ("deepseek-v2-lite", 3, 7),
        ("qwen3-30b-a3b", 4, 8),
        ("mixtral-8x7b", 5, 9),
        ("mixtral-8x22b", 7, 11),
        ("qwen3-235b-a22b", 8, 12),
        ("deepseek-v3", 10, 13),
    ],
    "long": [("llama3-8b", 4, 9), ("llama2-13b", 5, 9), ("llama3-70b", 8, 12)],
    "convolutional": [
        ("resnet50", 3, 9),
        ("vgg16", 3, 7),
        ("resnet152", 3, 8),
        ("inception-v3", 3, 7),
    ],
}
LIBRARIES = (None, None, "megatron-bridge", "megatron-lm", "torchtitan", "deepspeed")
NETWORKS = (("infiniband-ndr", 8), ("infiniband-hdr", 4), ("ethernet-100", 1))
PUBLISHED = Path(__file__).parent.parent / "calibration" / "published"
LARGE = 512  # GPUs
DEEPSEEK = """model.name = "deepseek-v3"
batch.global = 16384
cluster = { device = "h100-sxm5-80gb", nodes = 256, devices_per_node = 8 }
"""
TRIES = 40  # draws per requested layout; small jobs have fewer layouts than requested


class Score(NamedTuple):
    """Step times of the winner and of the best layout of each reference [s]."""

    winner: float
    sampled: float
    changed: float
    num_sampled: int
    cpu: float


def job(seed: int) -> Plan:
    """A seeded job; families take turns."""
    draw = random.Random(seed)
    family = list(FAMILIES)[seed % len(FAMILIES)]
    models = FAMILIES[family]
    name, low, high = models[seed // len(FAMILIES) % len(models)]
    gpus = 2 ** draw.choice([low, high, draw.randint(low, high)])
    link, nics = draw.choice(NETWORKS)
    model: dict[str, Any] = {"name": name}
    samples = min(gpus * draw.choice([1, 2, 4, 8]), max(2048, gpus // 4))
    library = draw.choice(LIBRARIES)
    if family == "long":
        model["sequence_length"] = draw.choice([32768, 65536, 131072])
        samples = gpus // draw.choice([2, 4, 8])
        library = draw.choice([None, "megatron-bridge", "torchtitan"])
    if family == "convolutional":
        samples, library = gpus * draw.choice([8, 32, 256]), draw.choice([None, "ddp"])
    cluster = {
        "device": draw.choice(["h100-sxm5-80gb", "a100-sxm4-80gb"]),
        "nodes": gpus // 8,
        "devices_per_node": 8,
    }
    if gpus > 8:
        cluster["network"] = {"link": link, "adapters_per_node": nics}
    return Plan.from_mapping(
        {
            "model": model,
            "batch": {"global": samples, "micro": 1},
            "parallelism": {"tensor": max(gpus // samples, 1)},
            "training": {"library": library} if library else {},
            "cluster": cluster,
        }
    )


def divisors(number: int) -> list[int]:
    """All divisors, in ascending order."""
    return [n for n in range(1, number + 1) if number % n == 0]


def choices(plan: Plan) -> dict[str, list[Any]]:
    """Values of each layout key; most combinations of them are invalid."""
    model, degrees = plan.build_model(), divisors(plan.cluster.num_devices)
    return {
        "tensor": degrees,
        "pipeline": degrees,
        "context": degrees,
        "expert": divisors(num_experts(model) or 1),
        "expert_tensor": [None, 1],
        "micro": divisors(plan.batch.global_),
        "schedule": list(get_args(Schedule)),
        "virtual_stages": list(range(1, 17)),
        "recompute": list(RECOMPUTED),
        "zero": [0, 1, 2, 3],
        "shard": [None, *degrees[1:]],
        "sequence": [False, True],
        "balance": ["layers", "time"],
        "order": list(ORDERS),
    }


def random_layouts(plan: Plan, count: int, seed: int) -> list[Layout]:
    """Distinct supported layouts, biased towards small degrees, which are faster."""
    draw, values = random.Random(seed), choices(plan)
    gpus, model = plan.cluster.num_devices, plan.build_model()

    def small(options: list[int]) -> int:
        return options[min(draw.randrange(len(options)) for _ in range(2))]

    found: dict[str, Layout] = {}
    seen = set()
    for _ in range(TRIES * count):
        tensor = small(divisors(min(gpus, 16))) if model.can_split_tensors else 1
        context = small(divisors(gpus // tensor)) if model.attention != "none" else 1
        pipeline = small(divisors(gpus // (tensor * context)))
        data = gpus // (tensor * context * pipeline)
        if plan.batch.global_ % data or pipeline > model.num_blocks:
            continue
        sizes = divisors(plan.batch.global_ // data)
        layout = {
            "tensor": tensor,
            "pipeline": pipeline,
            "context": context,
            "expert": draw.choice([e for e in values["expert"] if e <= gpus]),
            "micro": draw.choice(sizes) if model.attention == "none" else small(sizes),
            "recompute": draw.choice(["none", "full", draw.choice(RECOMPUTED)]),
            "zero": draw.choice(values["zero"]),
            "sequence": tensor > 1 and draw.random() < 0.8,
        }
        if layout["zero"] and draw.random() < 0.3:
            layout["shard"] = draw.choice(divisors(data * context))
        if layout["expert"] > 1 < tensor:
            layout["expert_tensor"] = draw.choice(values["expert_tensor"])
        if pipeline > 1:
            schedules = ["1f1b", "interleaved", draw.choice(values["schedule"])]
            layout["schedule"] = draw.choice(schedules)
            layout["balance"] = draw.choice(values["balance"])
            layout["order"] = ORDERS[draw.random() < 0.2]
        if layout.get("schedule") == "interleaved":
            layout["virtual_stages"] = draw.randint(2, 8)
        if (name := repr(layout)) not in seen and with_layout(plan, layout):
            found[name] = layout
        seen.add(name)
        if len(found) == count:
            break
    return list(found.values())


def single_changes(best: Plan) -> Iterator[Layout]:
    """Changes of one key, together with the keys that would otherwise be invalid."""
    for name, values in choices(best).items():
        for value in values:
            change = {name: value}
            if name in {"tensor", "pipeline", "context"} or change == {"zero": 0}:
                change["shard"] = None
            if change.get("tensor") == 1:
                change |= {"sequence": False, "expert_tensor": None}
            if name == "schedule":
                change["virtual_stages"] = 2 if value == "interleaved" else 1
            if name == "virtual_stages":
                change["schedule"] = "interleaved" if value > 1 else "1f1b"
            if name in {"pipeline", "schedule", "virtual_stages", "balance"}:
                yield {"balance": "time", **change, "stages": None}
                change["stages"] = None
            yield change


def with_layout(plan: Plan, layout: Layout) -> Plan | None:
    """The plan with a layout; None if that is invalid or unsupported."""
    keys = {
        f"{'batch' if name == 'micro' else 'parallelism'}.{name}": value
        for name, value in layout.items()
    }
    try:
        changed = plan.replace({"parallelism.data": None, **keys})
    except RehearsalError:
        return None
    return None if unsupported(changed) else changed


def busiest_gpu(plan: Plan) -> float:
    """Time of the passes on the busiest GPU: a lower bound on the step time [s]."""
    job_, mesh = staged(plan), plan.parallelism
    ranks = [0.0] * mesh.pipeline
    for stage in job_.stages:
        prices = [job_.pricer.body(stage.bodies[kind]) for kind in "FB"]
        busy = sum(p.compute if mesh.passes_overlap else p.busy for p in prices)
        for rank in stage.ranks:
            ranks[rank] += busy / len(stage.ranks)
    return plan.num_microbatches * max(ranks)


def fastest(plan: Plan, layouts: Iterable[Layout], best: float = inf) -> tuple[float, Layout]:
    """Step time of the fastest layout that safely fits, if it beats `best`."""
    capacity, winner = plan.build_cluster().device.memory, {}
    plans = [(each, with_layout(plan, each)) for each in layouts]
    bounds = [(busiest_gpu(valid), each, valid) for each, valid in plans if valid]
    for bound, layout, candidate in sorted(bounds, key=lambda entry: entry[0]):
        if bound >= best:
            break
        if fit(step_peak(staged(candidate), capacity).parts, capacity) != "yes":
            continue
        if (step := simulate(candidate).step_time_s) < best:
            best, winner = step, layout
    return best, winner


@collector_paused()
def score(seed: int, count: int, cache: dict[str, Any] | None = None) -> Score:
    """Search one job and predict its references.

    Args:
        seed: of the job and its random layouts.
        count: random layouts.
        cache: the best random layout of earlier runs, which is predicted again.
    """
    plan, cache = job(seed), {} if cache is None else cache
    began = time.process_time()
    best = search(plan, fresh=True).best
    cpu = time.process_time() - began
    winner = simulate(best).step_time_s if best else inf
    if (name := f"{seed} {count}") not in cache:
        layouts = random_layouts(plan, count, seed)
        cache[name] = len(layouts), fastest(plan, layouts)[1]
    num_sampled, layout = cache[name]
    sampled, _ = fastest(plan, [layout] if layout else [])
    changed = fastest(best, single_changes(best), winner)[0] if best else inf
    return Score(winner, sampled, changed, num_sampled, cpu)


def published() -> None:
    """Print how the winner compares with the layout of each large published run."""
    for file in read_score_files([str(PUBLISHED)]):
        plans = []
        for row in file.rows:
            with suppress(RehearsalError):
                plans.append(row_plan(file, row))
        large = [p for p in plans if isinstance(p, Plan) and p.world_size >= LARGE]
        large = [p for p in large if not (p.stage_times or p.device_step or p.is_run)]
        if not large:
            continue
        plan = max(large, key=lambda each: each.world_size)
        theirs = simulate(plan)
        name = f"{Path(file.path).stem:<26} {plan.world_size:>6,} GPUs"
        if theirs.fits != "yes":
            print(f"{name}  skipped: predicted close to OOM or beyond", flush=True)
            continue
        hidden = Job(plan, "withheld")  # so that it is not a candidate
        found = search(hidden, any_library=bool(unsupported(plan)), fresh=True)
        ours = simulate(found.best).step_time_s if found.best else inf
        print(f"{name}  vs published {ours / theirs.step_time_s - 1:+6.1%}", flush=True)


def speed() -> None:
    """Print the CPU time and memory of a search for DeepSeek-V3 on 2,048 H100."""
    with TemporaryDirectory() as folder:
        path = Path(folder, "plan.toml")
        path.write_text(DEEPSEEK)
        commands = (
            [sys.executable, "-c", "import numpy, simpy"],
            [sys.executable, "-m", "rehearsal", "search", str(path), "--fresh"],
        )
        turns = [[_cpu_time(command) for command in commands] for _ in range(3)]
    ratio = median(ours / bare for bare, ours in turns)
    peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024
    print(f"{ratio:.0f} x `import numpy, simpy` (goal: 60), {peak:.0f} MiB")


def _cpu_time(command: list[str]) -> float:
    before = os.times()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return sum(os.times()[2:4]) - sum(before[2:4])


def main() -> None:
    """Print, for each job, how much slower the winner is than each reference."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=30)
    parser.add_argument("--first", type=int, default=0, help="seed of the first job")
    parser.add_argument("--layouts", type=int, default=500)
    parser.add_argument("--cache", type=Path, help="JSON file of the best samples")
    parser.add_argument("--published", action="store_const", const=published, dest="run")
    parser.add_argument("--speed", action="store_const", const=speed, dest="run")
    options = parser.parse_args()
    if options.run:
        options.run()
        return
    file = options.cache
    cache = json.loads(file.read_text()) if file and file.exists() else {}
    for seed in range(options.first, options.first + options.jobs):
        plan, found = job(seed), score(seed, options.layouts, cache)
        if file:
            file.write_text(json.dumps(cache))
        print(
            f"{seed:>2} {plan.model.name:<17} {plan.world_size:>6,} GPUs"
            f" {plan.training.library or '-':<16} {found.winner:8.3f} s"
            f"  vs {found.num_sampled} random {found.winner / found.sampled - 1:+6.1%}"
            f"  vs one change {found.winner / found.changed - 1:+5.1%}"
            f"  {found.cpu:4.1f} CPU s",
            flush=True,
        )


if __name__ == "__main__":
    main()
