"""Draw searches and comparisons, of generated plans and of common models on a few nodes."""

from itertools import count
from random import Random

from rehearsal import compare, search
from rehearsal.simulator.errors import RehearsalError
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, load

VALUES = {
    "cluster.device": ["a100", "h100", "b200", "l4"],
    "cluster.network.link": ["ethernet-10", "roce-100", "infiniband-ndr"],
    "cluster.nodes": [1, 2, 4],
    "parallelism.recompute": ["none", "full"],
    "batch.micro": [1, 2],
    "model.sequence_length": [1024, 4096],
}
KEPT_KEYS = ["tensor", "pipeline", "context", "zero", "recompute"]


def draw_plan(rng):
    """Return a generated training plan, or one of a common model; most of those have a run."""
    if rng.random() < 0.4:
        plans = (generate_plan(seed)[0] for seed in count(rng.randrange(1000)))
        return load(next(plan for plan in plans if not is_benchmark(plan)))
    plan = {
        "model.name": rng.choice(["llama3.2-1b", "qwen3-4b", "llama3-8b"]),
        "model.sequence_length": rng.choice([1024, 4096]),
        "batch.global": rng.choice([16, 32]),
        "training.library": rng.choice(["torchtitan", "megatron-lm", "deepspeed", "ddp"]),
        "cluster.device": rng.choice(["a100", "h100"]),
        "cluster.nodes": rng.choice([1, 2]),
        "cluster.gpus_per_node": rng.choice([2, 4]),
        "cluster.network.link": rng.choice(VALUES["cluster.network.link"]),
    }
    return load(plan | ({"run.tokens": rng.choice([1e9, 2e10])} if rng.random() < 0.7 else {}))


def generate_search(seed):
    """Return the result of a search: of layouts for even seeds, else over one to three keys."""
    return _repeat_until_valid(seed, _search_hardware if seed % 2 else _search_layouts)


def generate_comparison(seed):
    """Return the comparison of two plans that differ in one to three keys."""

    def compare_changes(rng):
        keys = rng.sample(sorted(VALUES), 1 + seed % 3)
        return compare(draw_plan(rng), overrides={key: rng.choice(VALUES[key]) for key in keys})

    return _repeat_until_valid(seed, compare_changes)


def _repeat_until_valid(seed, ask):
    rng = Random(f"{seed} question")
    for _ in range(20):
        try:
            return ask(rng)
        except RehearsalError:
            continue
    raise AssertionError(f"seed {seed} gives no valid question")


def _draw_options(rng, plan):
    objectives = ["time", "time", "throughput", "devices"]
    options = {
        "objective": rng.choice(objectives + ["days", "cost", "cost", "energy"] * bool(plan.run))
    }
    if plan.run and rng.random() < 0.3:
        options["within"] = rng.choice([{"days": 1}, {"days": 10}, {"cost": 500}])
    return options


def _search_layouts(rng):
    plan = draw_plan(rng)
    options = _draw_options(rng, plan) | {"keep": rng.sample(KEPT_KEYS, rng.choice([0, 0, 1, 2]))}
    return search(plan, nodes=rng.choice([None, None, [1, 2]]), **options)


def _search_hardware(rng):
    plan, keys = draw_plan(rng), rng.sample(sorted(VALUES), rng.choice([1, 2, 3]))
    over = {key: rng.sample(VALUES[key], 2) if keys[1:] else VALUES[key] for key in keys}
    kept = rng.choice([[], ["context"], ["context", "pipeline"]])
    return search(plan, over=over, keep=kept, **_draw_options(rng, plan))
