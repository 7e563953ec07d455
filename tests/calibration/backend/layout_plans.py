"""One small plan for each parallel layout, pipeline schedule and synchronization scheme.

To cover a new layout or scheme, add a line to `PLANS`.
"""

from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from tests.calibration.backend.small_plans import (
    FIXED_POINT,
    GPT,
    LLAMA,
    LOCALLY_CONNECTED,
    MLA,
    MLP,
    MOE,
    make_plan,
    with_grpo,
)


def layout_case(plan_toml, world_size=2, extra_overrides=None, **parallelism):
    """Return the TOML and overrides of a one-node plan with the given parallelism."""
    overrides = {f"parallelism__{key}": value for key, value in parallelism.items()}
    if plan_toml not in {MLP, LOCALLY_CONNECTED}:
        num_layers = parallelism.get("pipeline", 1)
        overrides |= {"model__attention": "flash", "model__layers": num_layers}
    batch_overrides = {"batch__global": 2 * world_size, "batch__micro": 1}
    overrides |= {
        "cluster__gpus_per_node": world_size,
        **batch_overrides,
        **(extra_overrides or {}),
    }
    return plan_toml, overrides


def scheme_case(name, num_nodes=2, gpus_per_node=1, extra_overrides=None, **synchronization):
    """Return the TOML and overrides of a multi-node MLP plan with a synchronization scheme."""
    overrides = {f"synchronization__{key}": value for key, value in synchronization.items()}
    overrides |= {"cluster__nodes": num_nodes, "cluster__network__link": "infiniband-ndr"}
    overrides |= {"synchronization__scheme": name, **(extra_overrides or {})}
    return layout_case(
        MLP, gpus_per_node, overrides | {"batch__global": 2 * num_nodes * gpus_per_node}
    )


def schedule_case(name):
    virtual_stage_keys = {"virtual_stages": 2} if name == "interleaved" else {}
    return layout_case(MLP, pipeline=2, schedule=name, **virtual_stage_keys)


RING_TOPOLOGY = {"cluster__network__topology": "ring", "synchronization__algorithm": "fastest"}
TENSOR_PARALLEL = {"parallelism__tensor": 2}
FP16 = {"training__precision": "fp16", "training__gradient_precision": "fp32"}
MUON = {"training__optimizer": "muon"}
ONE_UPDATE = {"rollout__prompts": 1, "batch__global": 4, "batch__micro": 2}
PLANS = {
    "fp16 with experts": layout_case(MOE, extra_overrides=FP16, expert=2),
    "autocast": layout_case(
        LLAMA, extra_overrides=FP16 | {"training__parameter_precision": "fp32"}
    ),
    "lora with a chunked loss": layout_case(
        LLAMA, extra_overrides={"model__lora_rank": 4, "model__loss_chunks": 2}, zero=3
    ),
    "grpo, colocated, zero-1, experts": layout_case(
        with_grpo(MOE), 2, ONE_UPDATE, zero=1, expert=2
    ),
    "grpo, separate generators, tensor": layout_case(
        with_grpo(LLAMA), 4, ONE_UPDATE | {"rollout__gpus": 2}, tensor=2
    ),
    "one rank": layout_case(GPT, 1),
    "ddp": layout_case(MLP),
    "tensor": layout_case(GPT, tensor=2),
    "sequence": layout_case(LLAMA, tensor=2, sequence=True),
    "zero-1": layout_case(MLP, zero=1),
    "zero-2": layout_case(MLP, zero=2),
    "zero-2 x pipeline, muon": layout_case(GPT, 4, MUON, zero=2, pipeline=2),
    "ulysses, fsdp, muon": layout_case(LLAMA, 2, MUON, context=2, context_method="ulysses", zero=3),
    "latent attention": layout_case(MLA, tensor=2, sequence=True),
    "zero-3": layout_case(LLAMA, zero=3),
    "hybrid fsdp": layout_case(MLP, 4, zero=3, shard=2),
    "zero-3 with a whole layer": layout_case(
        LLAMA, zero=3, layers=[{"match": "embedding", "zero": 0}]
    ),
    "ring attention": layout_case(GPT, context=2, context_method="ring"),
    "ring attention of 4": layout_case(LLAMA, 4, context=4, context_method="ring"),
    "all-gather attention": layout_case(LLAMA, context=2, context_method="all-gather"),
    "experts": layout_case(MOE, expert=2),
    "experts with sequence": layout_case(MOE, tensor=2, sequence=True),
    "fp16": layout_case(MLP, 2, {"training__precision": "fp16"}, zero=1),
    "neurons": layout_case(MLP, layers=[{"match": "fc[34]", "split": "neurons"}]),
    "recomputation": layout_case(LLAMA, recompute="full"),
    "data x pipeline": layout_case(GPT, 4, pipeline=2),
    "pipeline of 4": layout_case(MLP, 4, pipeline=4),
    **{f"schedule {name}": schedule_case(name) for name in SCHEDULES},
    "all-reduce on a graph": scheme_case("all-reduce", 4, extra_overrides=RING_TOPOLOGY),
    "parameter-server": scheme_case("parameter-server"),
    "parameter-server, 2 devices": scheme_case("parameter-server", 1, 2),
    "parameter-server, tensor": scheme_case("parameter-server", 1, 2, TENSOR_PARALLEL),
    "local-sgd, zero-1, muon": scheme_case(
        "local-sgd", 2, 2, MUON | {"parallelism__zero": 1}, period=2, workers=2
    ),
    "local-sgd": scheme_case("local-sgd", period=2),
    "local-sgd by layer": scheme_case("local-sgd", period=2, by_layer=True),
    "local-sgd, 2 devices": scheme_case("local-sgd", 2, 2, period=2, workers=2),
    "diloco": scheme_case("diloco", period=2),
    "asynchronous-diloco": scheme_case("asynchronous-diloco", period=2),
    "elastic-averaging": scheme_case("elastic-averaging", period=2),
    "elastic neighbors": scheme_case("elastic-averaging", 4, period=2, centre="neighbors"),
    "asynchronous": scheme_case("asynchronous"),
    "downpour": scheme_case("downpour"),
    "downpour, 2 devices": scheme_case("downpour", 1, 2, workers=1),
    "stale-synchronous": scheme_case("stale-synchronous"),
    "backup-workers": scheme_case("backup-workers"),
    "sandblaster": scheme_case("sandblaster"),
    "project-adam": scheme_case(
        "project-adam", copies=1, dedicated_servers=True, server_device="xeon-e5-2670"
    ),
    "halo exchange": layout_case(LOCALLY_CONNECTED, tensor=2),
    "fixed point": layout_case(MLP, 2, FIXED_POINT),
    **{
        f"{name}": scheme_case("all-reduce", compression=name)
        for name in ("fp16", "top-k", "random-k", "one-bit", "power-sgd")
    },
    "compressed pushes": scheme_case("downpour", compression="random-k"),
    "downpour, tensor": scheme_case("downpour", 1, 2, TENSOR_PARALLEL),
    "sandblaster, tensor": scheme_case("sandblaster", 1, 2, TENSOR_PARALLEL),
    "diloco, fsdp, int8": scheme_case(
        "diloco", 2, 2, {"parallelism__zero": 3}, period=2, workers=2, payload="int8"
    ),
    "dedicated servers": scheme_case("parameter-server", 1, 2, dedicated_servers=True),
    "d-psgd": scheme_case("gossip", 4, exchange="d-psgd"),
    "sgp": scheme_case("gossip", 4, exchange="sgp"),
    "ad-psgd": scheme_case("gossip", 4, exchange="ad-psgd"),
}


def build_named_plan(name):
    plan_toml, overrides = PLANS[name]
    return make_plan(plan_toml, **overrides)
