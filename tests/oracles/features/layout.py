"""Features of the parallel layout and activation checkpointing."""

from tests.oracles.base_plans import (
    BOTH,
    count_devices,
    dp_size,
    draw_keys,
    list_divisors,
    split_off_axis,
)


def tensor(rng, plan):
    keys = split_off_axis(rng, plan, "tensor")
    if keys and rng.random() < 0.5:
        keys["parallelism.sequence"] = True
        keys |= draw_keys(rng, "parallelism", async_tensor=[True])
    return keys and keys | draw_keys(rng, "parallelism", overlap_tensor=[True])


def pipeline(rng, plan):
    keys = split_off_axis(rng, plan, "pipeline")
    if keys and "model.layers" in plan:
        keys["model.layers"] = keys["parallelism.pipeline"]
    return keys and keys | draw_keys(rng, "parallelism", 0.2, overlap_sends=[True, False])


def schedule(rng, plan):
    stages = plan.get("parallelism.pipeline")
    if not stages:
        return {}
    name = rng.choice(
        [
            "gpipe",
            "interleaved",
            "interleaved",
            "zb-h1",
            "zb-h2",
            "zb-v",
            "zb-auto",
            "dualpipe",
            "dualpipe-v",
        ]
    )
    keys = {"parallelism.schedule": name}
    if name in {"interleaved", "zb-v", "dualpipe-v"} and "model.file" not in plan:
        keys["model.layers"] = 2 * stages
    if name == "interleaved":
        keys["parallelism.virtual_stages"] = 2
        keys |= draw_keys(rng, "parallelism", 0.2, overlap_passes=[True])
    if name in {"interleaved", "dualpipe"}:
        count = stages * rng.choice([2, 2, 4] if name == "dualpipe" else [1, 2, 3])
        keys["batch.global"] = plan["batch.micro"] * dp_size(plan) * count
    return keys


def naive_schedule(_rng, plan):
    is_free = "parallelism.pipeline" in plan and "parallelism.schedule" not in plan
    return is_free and {"parallelism.schedule": "naive"}


def rank_order(rng, plan):
    is_pipelined = "parallelism.pipeline" in plan
    return is_pipelined and {"parallelism.order": "tensor-pipeline-data"}


def context(rng, plan):
    keys = split_off_axis(rng, plan, "context")
    options = draw_keys(
        rng, "parallelism", context_method=["all-gather", "ulysses"], context_balanced=[False]
    )
    return keys and keys | options | {"model.attention": "flash"}


def expert_parallel(rng, plan):
    ep_sizes = list_divisors(dp_size(plan) * plan.get("parallelism.context", 1))[1:]
    if "model.experts" not in plan or not ep_sizes:
        return {}
    keys = {"parallelism.expert": rng.choice(ep_sizes)}
    keys |= draw_keys(rng, "training", 0.2, dispatch_precision=["fp8"])
    return keys | draw_keys(
        rng, "parallelism", 0.2, expert_tensor=[1], expert_imbalance=[1.5], expert_neighbours=[2]
    )


def zero(rng, plan):
    stage = rng.choice([1, 2, 3, 3])
    options = {"overlap_gather": [True], "sum_whole": [True]}
    if stage == 3:
        options = {"prefetch": [0, 2], "reshard": [False], "gather": ["weight"]}
    if stage > 1:
        options["reduce_each"] = [True, False]
    keys = draw_keys(rng, "parallelism", 0.2, **options)
    if keys.get("parallelism.prefetch") == 0:  # a further draw would change every seed's plan
        keys.setdefault("parallelism.gather", "model")
    return {"parallelism.zero": stage} | keys


def fsdp_wrapping(rng, plan):
    key, value = rng.choice([("fsdp_version", 1), ("root_embeddings", True)])
    return plan.get("parallelism.zero") == 3 and {f"parallelism.{key}": value}


def hybrid_sharding(rng, plan):
    groups = list_divisors(dp_size(plan) * plan.get("parallelism.context", 1))[1:-1]
    is_sharded = "parallelism.zero" in plan
    if not (is_sharded and groups):
        return {}
    keys = {"parallelism.shard": rng.choice(groups)}
    if plan.get("parallelism.reduce_each"):
        keys["parallelism.all_reduce_each"] = False
    return keys


def long_accumulation(rng, plan):
    """Add enough micro-batches that the step is extrapolated and collectives can queue up."""
    has_streams = "parallelism.shard" in plan or (
        "parallelism.pipeline" in plan and rng.random() < 0.2
    )
    count = plan["batch.global"] // (plan["batch.micro"] * dp_size(plan))
    return has_streams and count < 8 and {"batch.global": plan["batch.global"] // count * 12}


def recompute(rng, plan):
    kind = rng.choice(["full", "full", "selective", "operators", "feed-forward"])
    keys = {"parallelism.recompute": kind}
    if kind == "selective":
        modules = [["layernorm"], ["mlp", "core_attn"], ["moe"], ["moe_act"]]
        keys |= draw_keys(rng, "parallelism", 0.6, recompute_modules=modules)
    if kind == "full":
        keys |= draw_keys(rng, "parallelism", 0.2, recompute_early=[True])
    return keys


def overlap_without_pipeline(rng, plan):
    has_ep_without_pp = "parallelism.expert" in plan and "parallelism.pipeline" not in plan
    return has_ep_without_pp and {"parallelism.overlap_passes": True}


def automatic_micro_batch(rng, plan):
    """Leave the micro-batch to the defaults, with a model that may not fit."""
    keys = {"batch.micro": None}
    if "model.hidden" in plan and "model.file" not in plan and rng.random() < 0.5:
        keys |= {"model.hidden": 12288, "model.feed_forward": 49152}
        keys["synchronization.bucket"] = "2 GB"
    return keys


def elementwise_recompute(rng, plan):
    keys = dict.fromkeys(("parallelism.recompute_modules", "parallelism.recompute_early"))
    return "parallelism.recompute" in plan and keys | {"parallelism.recompute": "elementwise"}


def uneven_stages(rng, plan):
    if (
        "parallelism.pipeline" not in plan
        or "model.family" not in plan
        or "model.layers" not in plan
    ):
        return {}
    keys = {"model.layers": plan["model.layers"] + 1}
    if rng.random() < 0.5:
        return keys | {"parallelism.balance": "time"}
    stages = [1] * plan["model.layers"]
    stages[rng.randrange(len(stages))] += 1
    return keys | {"parallelism.stages": stages}


def schedule_memory(rng, plan):
    if plan.get("parallelism.schedule") not in {"zb-auto", "zb-h2"}:
        return {}
    return {"parallelism.schedule": "zb-auto", "parallelism.memory_limit": rng.choice([1.5, 2.0])}


def scatter_sends(rng, plan):
    has_shards = "parallelism.pipeline" in plan and "parallelism.tensor" in plan
    return has_shards and {"parallelism.scatter_sends": rng.choice(BOTH)}


def recompute_variants(rng, plan):
    if plan.get("parallelism.recompute") != "full":
        return {}
    keys = draw_keys(rng, "parallelism", 0.5, recompute_stops=BOTH, recompute_all=[False])
    if "parallelism.tensor" in plan:
        keys["parallelism.distribute_saved_activations"] = True
    return keys


def node_limited_dispatch(rng, plan):
    keys = {"parallelism.expert_neighbours": 2, "parallelism.expert_nodes": rng.choice([1, 2])}
    return "parallelism.expert" in plan and keys


def block_override(rng, plan):
    """Give the first block of the model, or of each stage, or the head a setting of its own."""
    if plan.get("model.family") not in {"gpt", "llama", "bert"}:
        return {}
    settings = [
        {axis: 1} for axis in ("tensor", "context", "expert") if f"parallelism.{axis}" in plan
    ]
    if "parallelism.context" in plan:
        settings.append({"context_method": rng.choice(["ring", "all-gather", "ulysses"])})
    if stage := plan.get("parallelism.zero"):
        settings.append(
            {"reshard": False} if stage == 3 and rng.random() < 0.6 else {"zero": stage - 1}
        )
    if not settings or rng.random() < 0.15:
        settings = [{"recompute": rng.choice(["none", "full"])}]
    rule = {"match": "block", rng.choice(["blocks", "stage_blocks"]): "0"}
    setting = rng.choice(settings)
    if "tensor" in setting:  # attention is always sharded, and so are tied weights
        return {"parallelism.layers": [{"match": "head"} | setting], "model.tied_embeddings": False}
    return {"parallelism.layers": [rule | setting]}


def neuron_split(rng, plan):
    """Shard the last layer of an MLP by neurons, as in Krizhevsky's hybrid."""
    if "model.widths" not in plan:
        return {}
    scheme = rng.choice(["all-at-once", "in-turn", "in-slices"])
    updates = "once" if scheme == "all-at-once" else rng.choice(["once", "each-portion"])
    rule = {"match": f"fc{len(plan['model.widths']) - 1}", "split": "neurons"}
    keys = dict.fromkeys(key for key in plan if key.startswith("parallelism."))
    keys["parallelism.layers"] = [rule | {"scheme": scheme, "updates": updates}]
    return dp_size(plan) == count_devices(plan) and keys


def stated_data_size(_rng, plan):
    return "rollout.gpus" not in plan and {"parallelism.data": dp_size(plan)}


def balanced_work(rng, plan):
    """Balance the batch or the stages of unequal nodes."""
    if "cluster.stragglers" not in plan:
        return {}
    if "parallelism.pipeline" in plan and rng.random() < 0.6:
        return {"parallelism.balance": "time", "parallelism.stages": None}
    return {"batch.balance": "time"}
