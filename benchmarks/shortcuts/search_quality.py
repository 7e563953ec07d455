"""Compare the best parallel configuration of `search` with random and nearby ones.

For each seeded job, two references are predicted one by one:

* random layouts that are valid and that the job's library supports;
* every layout that differs from the winner in one key.

    python -m benchmarks.shortcuts.search_quality [--jobs 30] [--layouts 500] [--cache FILE]

`--published` instead compares it with the layout of each published table's largest run, which is
hidden from the search.

The sampler uses only the plan validator and shares no code with the search. A layout
is skipped if it is close to OOM, or if the passes of its busiest GPU alone take longer
than the best step so far.
"""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple, get_args

from benchmarks import ROOT, build_parser
from rehearsal import Plan, search, simulate
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.errors import PlanIssue, RehearsalError
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.context_expert_parallelism import num_experts
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS, RECOMPUTE_MODES, Schedule
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.process.garbage_collection import gc_disabled

Layout = dict[str, Any]

MODELS_BY_FAMILY = {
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
PUBLISHED_DIR = ROOT / "calibration" / "published"
MIN_LARGE_RUN_GPUS = 512
DRAWS_PER_LAYOUT = 40  # small jobs have fewer layouts than requested


class SearchScore(NamedTuple):
    """Step times of the search result and of the best random and neighbouring plans [s]."""

    search_time: float
    best_random_time: float
    best_neighbor_time: float
    num_sampled: int
    cpu_time: float


def sample_job(seed: int) -> Plan:
    """Sample a job from a seed, cycling through the model families."""
    rng = random.Random(seed)
    family = list(MODELS_BY_FAMILY)[seed % len(MODELS_BY_FAMILY)]
    models = MODELS_BY_FAMILY[family]
    name, low, high = models[seed // len(MODELS_BY_FAMILY) % len(models)]
    num_gpus = 2 ** rng.choice([low, high, rng.randint(low, high)])
    link, num_nics = rng.choice(NETWORKS)
    model: dict[str, Any] = {"name": name}
    global_batch = min(num_gpus * rng.choice([1, 2, 4, 8]), max(2048, num_gpus // 4))
    library = rng.choice(LIBRARIES)
    if family == "long":
        model["sequence_length"] = rng.choice([32768, 65536, 131072])
        global_batch = num_gpus // rng.choice([2, 4, 8])
        library = rng.choice([None, "megatron-bridge", "torchtitan"])
    if family == "convolutional":
        global_batch = num_gpus * rng.choice([8, 32, 256])
        library = rng.choice([None, "ddp"])
    cluster = {
        "device": rng.choice(["h100-sxm5-80gb", "a100-sxm4-80gb"]),
        "nodes": num_gpus // 8,
        "gpus_per_node": 8,
    }
    if num_gpus > 8:
        cluster["network"] = {"link": link, "nics_per_node": num_nics}
    return Plan.from_mapping(
        {
            "model": model,
            "batch": {"global": global_batch, "micro": 1},
            "parallelism": {"tensor": max(num_gpus // global_batch, 1)},
            "training": {"library": library} if library else {},
            "cluster": cluster,
        }
    )


def divisors(number: int) -> list[int]:
    """Return all divisors in ascending order."""
    return [n for n in range(1, number + 1) if number % n == 0]


def layout_choices(plan: Plan) -> dict[str, list[Any]]:
    """Return the candidate values of each parallelism setting; most mixes are invalid."""
    model = plan.build_model()
    parallel_sizes = divisors(plan.cluster.num_devices)
    return {
        "tensor": parallel_sizes,
        "pipeline": parallel_sizes,
        "context": parallel_sizes,
        "expert": divisors(num_experts(model) or 1),
        "expert_tensor": [None, 1],
        "micro": divisors(plan.batch.global_),
        "schedule": list(get_args(Schedule)),
        "virtual_stages": list(range(1, 17)),
        "recompute": list(RECOMPUTE_MODES),
        "zero": [0, 1, 2, 3],
        "shard": [None, *parallel_sizes[1:]],
        "sequence": [False, True],
        "balance": ["layers", "time"],
        "order": list(RANK_ORDERS),
    }


def sample_random_layouts(plan: Plan, num_layouts: int, seed: int) -> list[Layout]:
    """Sample distinct valid parallel configurations, favouring small parallel sizes."""
    rng = random.Random(seed)
    values = layout_choices(plan)
    num_gpus = plan.cluster.num_devices
    model = plan.build_model()

    def pick_small(options: list[int]) -> int:
        return options[min(rng.randrange(len(options)) for _ in range(2))]

    layout_by_key: dict[str, Layout] = {}
    seen = set()
    for _ in range(DRAWS_PER_LAYOUT * num_layouts):
        tp = pick_small(divisors(min(num_gpus, 16))) if model.supports_tensor_parallel else 1
        cp = pick_small(divisors(num_gpus // tp)) if model.attention != "none" else 1
        pp = pick_small(divisors(num_gpus // (tp * cp)))
        dp = num_gpus // (tp * cp * pp)
        if plan.batch.global_ % dp or pp > model.num_blocks:
            continue
        micro_batch_sizes = divisors(plan.batch.global_ // dp)
        layout = {
            "tensor": tp,
            "pipeline": pp,
            "context": cp,
            "expert": rng.choice([ep for ep in values["expert"] if ep <= num_gpus]),
            "micro": rng.choice(micro_batch_sizes)
            if model.attention == "none"
            else pick_small(micro_batch_sizes),
            "recompute": rng.choice(["none", "full", rng.choice(RECOMPUTE_MODES)]),
            "zero": rng.choice(values["zero"]),
            "sequence": tp > 1 and rng.random() < 0.8,
        }
        if layout["zero"] and rng.random() < 0.3:
            layout["shard"] = rng.choice(divisors(dp * cp))
        if layout["expert"] > 1 < tp:
            layout["expert_tensor"] = rng.choice(values["expert_tensor"])
        if pp > 1:
            schedules = ["1f1b", "interleaved", rng.choice(values["schedule"])]
            layout["schedule"] = rng.choice(schedules)
            layout["balance"] = rng.choice(values["balance"])
            layout["order"] = RANK_ORDERS[rng.random() < 0.2]
        if layout.get("schedule") == "interleaved":
            layout["virtual_stages"] = rng.randint(2, 8)
        if (layout_repr := repr(layout)) not in seen and apply_layout(plan, layout):
            layout_by_key[layout_repr] = layout
        seen.add(layout_repr)
        if len(layout_by_key) == num_layouts:
            break
    return list(layout_by_key.values())


def iter_neighbor_layouts(best: Plan) -> Iterator[Layout]:
    """Yield the parallel configurations that differ from `best` in one setting."""
    for name, values in layout_choices(best).items():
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


def apply_layout(plan: Plan, layout: Layout) -> Plan | None:
    """Return the plan with these parallelism settings; None if invalid or unsupported."""
    overrides = {
        f"{'batch' if name == 'micro' else 'parallelism'}.{name}": value
        for name, value in layout.items()
    }
    try:
        new_plan = plan.replace({"parallelism.data": None, **overrides})
    except RehearsalError:
        return None
    return None if check_library_support(new_plan) else new_plan


def busiest_gpu_time(plan: ResolvedPlan) -> float:
    """Return the busiest GPU's compute time, a lower bound on the step time [s]."""
    job = partition_plan(plan)
    parallelism = plan.parallelism
    time_by_rank = [0.0] * parallelism.pipeline
    for stage in job.stages:
        timings = [job.cost_model.sequence_timing(stage.sequences[kind]) for kind in "FB"]
        busy_time = sum(
            timing.compute_time if parallelism.overlaps_passes else timing.device_time
            for timing in timings
        )
        for rank in stage.ranks:
            time_by_rank[rank] += busy_time / len(stage.ranks)
    return plan.num_microbatches * max(time_by_rank)


def find_fastest(
    plan: Plan, layouts: Iterable[Layout], best_time: float = inf
) -> tuple[float, Layout]:
    """Return the step time and settings of the fastest parallel configuration that fits."""
    capacity = plan.build_cluster().device.memory
    best_layout = {}
    # Like the search's candidates, a layout is judged as it is, without automatic defaults.
    candidates = [
        (layout, freeze_plan(variant))
        for layout in layouts
        if (variant := apply_layout(plan, layout))
    ]
    bounds = [(busiest_gpu_time(candidate), layout, candidate) for layout, candidate in candidates]
    # Branch and bound: once a lower bound reaches the best time, no later layout can win.
    for bound, layout, candidate in sorted(bounds, key=lambda entry: entry[0]):
        if bound >= best_time:
            break
        peak = find_step_peak(partition_plan(candidate), capacity)
        if fit_verdict(peak.breakdown, capacity) != "yes":
            continue
        if (step_time := predict(candidate).step_time_s) < best_time:
            best_time = step_time
            best_layout = layout
    return best_time, best_layout


@gc_disabled()
def score_search(seed: int, num_layouts: int, cache: dict[str, Any] | None = None) -> SearchScore:
    """Compare one job's search result with random and neighbouring configurations.

    `cache` keeps the best random layout of earlier runs, which is predicted again.
    """
    plan = sample_job(seed)
    cache = {} if cache is None else cache
    start = time.process_time()
    best = search(plan, fresh=True).best
    cpu_time = time.process_time() - start
    search_time = simulate(best).step_time_s if best else inf
    if (cache_key := f"{seed} {num_layouts}") not in cache:
        layouts = sample_random_layouts(plan, num_layouts, seed)
        cache[cache_key] = len(layouts), find_fastest(plan, layouts)[1]
    num_sampled, layout = cache[cache_key]
    best_random_time, _ = find_fastest(plan, [layout] if layout else [])
    best_neighbor_time = (
        find_fastest(best, iter_neighbor_layouts(best), search_time)[0] if best else inf
    )
    return SearchScore(search_time, best_random_time, best_neighbor_time, num_sampled, cpu_time)


def compare_with_published() -> None:
    """Compare the searched with the published parallel configuration of each large run."""
    for score_file in read_score_files([str(PUBLISHED_DIR)]):
        plans = []
        for row in score_file.rows:
            with suppress(RehearsalError):
                plans.append(build_row_plan(score_file, row))
        large_plans = [
            candidate
            for candidate in plans
            if isinstance(candidate, Plan)
            and candidate.world_size >= MIN_LARGE_RUN_GPUS
            and not (candidate.stage_times or candidate.device_step or candidate.simulates_workers)
        ]
        if not large_plans:
            continue
        plan = max(large_plans, key=lambda candidate: candidate.world_size)
        published_result = simulate(plan)
        label = f"{Path(score_file.path).stem:<26} {plan.world_size:>6,} GPUs"
        if published_result.fits != "yes":
            print(f"{label}  skipped: predicted close to OOM or beyond", flush=True)
            continue
        search_job = SearchInput(
            plan, PlanIssue("parallelism", "withheld")
        )  # so that it is not a candidate
        search_result = search(
            search_job, any_library=bool(check_library_support(plan)), fresh=True
        )
        search_time = simulate(search_result.best).step_time_s if search_result.best else inf
        slowdown = search_time / published_result.step_time_s - 1
        print(f"{label}  vs published {slowdown:+6.1%}", flush=True)


def main() -> None:
    """Print each search result's slowdown against the best random and neighbouring plans."""
    parser = build_parser(__doc__)
    parser.add_argument("--jobs", type=int, default=30)
    parser.add_argument("--first", type=int, default=0, help="seed of the first job")
    parser.add_argument("--layouts", type=int, default=500)
    parser.add_argument("--cache", type=Path, help="JSON file of the best samples")
    parser.add_argument("--published", action="store_true")
    options = parser.parse_args()
    if options.published:
        compare_with_published()
        return
    cache_file = options.cache
    cache = json.loads(cache_file.read_text()) if cache_file and cache_file.exists() else {}
    for seed in range(options.first, options.first + options.jobs):
        plan = sample_job(seed)
        score = score_search(seed, options.layouts, cache)
        if cache_file:
            cache_file.write_text(json.dumps(cache))
        print(
            f"{seed:>2} {plan.model.name:<17} {plan.world_size:>6,} GPUs"
            f" {plan.training.library or '-':<16} {score.search_time:8.3f} s"
            f"  vs {score.num_sampled} random"
            f" {score.search_time / score.best_random_time - 1:+6.1%}"
            f"  vs one change {score.search_time / score.best_neighbor_time - 1:+5.1%}"
            f"  {score.cpu_time:4.1f} CPU s",
            flush=True,
        )


if __name__ == "__main__":
    main()
