"""Seeded random small plans, over all kinds of parallelism and catalogue models."""

from random import Random

from tests.calibration.backend.small_plans import GPT, LLAMA, MLP, MOE, make_plan

WORLD_SIZES = [2, 4, 4, 4, 6, 8, 8, 8]
SCHEDULES = ["gpipe", "1f1b", "interleaved", "zb-h1", "zb-h2", "zb-auto", "zb-v", "dualpipe"]

SMALL_TRANSFORMER = {"layers": 2, "hidden": 32, "heads": 4, "sequence_length": 8, "vocabulary": 64}
CATALOGUE_MODELS = [
    {"name": "lenet-5"},
    {"name": "alexnet", "image": 63, "thinning": 16},
    {"name": "vgg11", "image": 32, "thinning": 16},
    {"name": "resnet18", "image": 32, "thinning": 16},
    {"family": "lstm", "layers": 2, "hidden": 16, "sequence_length": 6, "vocabulary": 40},
    {"name": "bert-base", **SMALL_TRANSFORMER},
    {"name": "gpt2", **SMALL_TRANSFORMER},
]
PARALLEL_VARIANTS = [
    {"parallelism.tensor": 2},
    {"parallelism.tensor": 2, "parallelism.sequence": True},
    {"parallelism.pipeline": 2},
    {"parallelism.pipeline": 2, "parallelism.schedule": "zb-h1"},
    {"parallelism.context": 2},
    {"parallelism.zero": 1},
    {"parallelism.zero": 2},
    {"parallelism.zero": 3},
    {"parallelism.recompute": "full"},
    {"synchronization.scheme": "parameter-server"},
    {"synchronization.overlap": False},
    {"training.precision": "fp8", "cluster.device": "h100-sxm"},
]


def random_catalogue_plan(seed):
    """Draw a catalogue model on two devices; raise `PlanError` if it is invalid."""
    rng = Random(seed)
    overrides = {
        "model": rng.choice(CATALOGUE_MODELS),
        "training.optimizer": rng.choice(["sgd", "momentum"]),
        **rng.choice(PARALLEL_VARIANTS),
    }
    changes = {key.replace(".", "__"): value for key, value in overrides.items()}
    return make_plan(MLP, **changes)


def random_plan(seed):
    """Draw a plan from a seed; raise `PlanError` if it is invalid."""
    rng = Random(seed)
    plan_toml = rng.choice([GPT, LLAMA, LLAMA, MOE, MOE, MLP])
    overrides = _random_overrides(rng, plan_toml)
    return make_plan(
        plan_toml, **{key.replace(".", "__"): value for key, value in overrides.items()}
    )


def _random_overrides(rng, plan_toml):
    world_size = rng.choice(WORLD_SIZES)
    is_mlp = plan_toml is MLP
    tp, pp, cp, dp = _random_parallel_sizes(rng, world_size, is_mlp=is_mlp)
    overrides = {
        "cluster.gpus_per_node": world_size,
        "parallelism.tensor": tp,
        "parallelism.pipeline": pp,
        "batch.micro": rng.choice([1, 2]),
        "training.optimizer": rng.choice(["sgd", "momentum"]),
        "training.post_validation": rng.random() < 0.2,
        "synchronization.overlap": rng.random() < 0.5,
        "synchronization.bucket": rng.choice(["1 kB", "10 kB", "30 kB", "25 MB"]),
    }
    num_microbatches = rng.choice([1, 2, 3, 4, 6, 8])
    if pp > 1:
        overrides |= _random_pipeline_keys(rng, pp)
        num_microbatches = rng.choice([2, 3, 4]) * pp
    overrides["batch.global"] = overrides["batch.micro"] * num_microbatches * dp
    if not is_mlp:
        overrides |= _random_sequence_keys(rng, plan_toml, tp, cp)
    num_replicas = dp * cp
    if plan_toml is MOE and rng.random() < 0.7:
        overrides["parallelism.expert"] = rng.choice(
            [n for n in (1, 2, 4) if num_replicas % n == 0]
        )
    if num_replicas > 1:
        overrides |= _random_zero_keys(rng, num_replicas, pp, has_experts=plan_toml is MOE)
    return overrides


def _random_parallel_sizes(rng, world_size, *, is_mlp):
    """Draw TP, PP, CP and DP sizes whose product is `world_size`."""
    sizes = [1, 1, 1, 1]
    prime_factors = {2: [2], 4: [2, 2], 6: [3, 2], 8: [2, 2, 2]}[world_size]
    for prime in prime_factors:
        axes = [3] if prime == 3 else [0, 3] if is_mlp else [0, 1, 1, 2, 3, 3]
        sizes[rng.choice(axes)] *= prime
    return sizes


def _random_pipeline_keys(rng, pp):
    schedule = rng.choice(SCHEDULES)
    overrides = {"parallelism.schedule": schedule}
    if schedule == "dualpipe":
        overrides["parallelism.overlap_passes"] = False  # real runs do not overlap passes
    num_stages = pp
    if schedule == "interleaved":
        overrides["parallelism.virtual_stages"] = rng.choice([2, 3])
        num_stages *= overrides["parallelism.virtual_stages"]
    num_stages *= 2 if schedule == "zb-v" else 1
    overrides["model.layers"] = num_stages * rng.choice([1, 1, 2])
    return overrides


def _random_sequence_keys(rng, plan_toml, tp, cp):
    recompute = "selective" if plan_toml is GPT else "full"
    overrides = {
        "parallelism.context": cp,
        "parallelism.recompute": rng.choice(["none", "none", recompute, "full"]),
        "model.sequence_length": rng.choice([8, 16]),
    }
    if tp > 1:
        overrides["parallelism.sequence"] = rng.random() < 0.5
    if cp > 1:
        overrides["model.attention"] = "flash"
        overrides["parallelism.recompute"] = rng.choice(["none", "full"])
        overrides["parallelism.context_method"] = rng.choice(["ring", "all-gather"])
        overrides["parallelism.context_balanced"] = rng.random() < 0.7
    if rng.random() < 0.2:
        overrides["model.vocabulary"] = rng.choice([72, 88])
    return overrides


def _random_zero_keys(rng, num_replicas, pp, *, has_experts):
    zero = rng.choice([0, 0, 1, 3, 3])
    overrides = {"parallelism.zero": zero}
    if zero and not has_experts and rng.random() < 0.3:
        overrides["parallelism.shard"] = rng.choice(
            [n for n in range(1, num_replicas + 1) if num_replicas % n == 0]
        )
    if zero == 3:
        overrides["parallelism.reshard"] = rng.random() < 0.5
        if pp == 1 and rng.random() < 0.4:
            overrides["parallelism.reduce_each"] = rng.random() < 0.5
    return overrides
