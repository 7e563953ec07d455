"""A torchrun command with torchtitan's command-line overrides."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, pairwise

from rehearsal.simulator.interop.exporting.job import Job
from rehearsal.simulator.interop.exporting.script import launch_script, option
from rehearsal.simulator.interop.names import TORCH_CONTEXT, TORCHTITAN, TORCHTITAN_SCHEDULES
from rehearsal.simulator.interop.torchtitan_models import flavor_of
from rehearsal.simulator.planning.libraries.supported import checkpoint_interval
from rehearsal.simulator.planning.rules.tokens import num_experts

KEYS = (
    *("parallelism.recompute_stops", "training.offload", "training.quantized"),
    *("training.moe_dispatcher", "training.offload_parameters"),
)
"""Keys that this format expresses, in addition to the layout."""
_RECIPES = {"fp8": "float8", "mxfp8": "mx"}


def write(job: Job) -> str:
    """The script."""
    overrides = (
        *_model(job),
        *_training(job),
        *_degrees(job),
        *_pipeline(job),
        *_recomputation(job),
    )
    return launch_script(job, "-m torchtitan.train", {"OVERRIDES": overrides}, {})


def _override(key: str, *values: object) -> str:
    return option(TORCHTITAN[key], *values)


def _model(job: Job) -> Iterator[str]:
    shape = job.model.shape
    job.note(
        "For torchtitan 0.2.2. CONFIG_FILE is the TOML file with your data, tokenizer"
        " and learning rate."
    )
    yield '--job.config_file "${CONFIG_FILE:?set it to a torchtitan TOML file}"'
    if shape is None or shape.family != "llama":
        job.refuse_model("it is not a Llama-style transformer")
    elif flavor := flavor_of(shape):
        yield option("model.name", flavor[0])
        yield option("model.flavor", flavor[1])
    else:
        job.note(
            f"torchtitan has no built-in {job.model.name}: register it, and set"
            " model.name and model.flavor in CONFIG_FILE."
        )
    yield _override("model.sequence_length", job.model.tokens_per_sample)


def _training(job: Job) -> Iterator[str]:
    plan, mesh = job.plan, job.plan.parallelism
    precision = plan.training.precision
    job.require("training.precision", "bf16", "fp8", "mxfp8", "fp32")
    job.require("training.gradient_precision", "fp32")
    job.require("training.optimizer", "adam")
    # A pipeline splits the local batch into micro-batches itself.
    local = plan.batch.micro * (plan.num_microbatches if mesh.pipeline > 1 else 1)
    yield _override("batch.global", plan.batch.global_)
    yield option("training.local_batch_size", local)
    yield _override("run.steps", job.steps)
    yield _override("training.precision", "float32" if precision == "fp32" else "bfloat16")
    if precision in _RECIPES:
        yield from _converters(job, _RECIPES[precision])
    if plan.training.has_cpu_optimizer:
        if mesh.zero != 3:
            job.refuse("training.offload", "it needs parallelism.zero = 3")
        yield _override("training.offload")
    is_compiled = plan.training.library == "torchtitan-compiled"
    yield option("compile.enable" if is_compiled else "compile.no_enable")
    if is_compiled:
        yield option("compile.components", "model,loss")


def _converters(job: Job, recipe: str) -> Iterator[str]:
    scope, converters = job.plan.training.quantized, []
    if scope != "experts":
        converters.append(f"quantize.linear.{recipe}")
    if scope != "dense" and num_experts(job.model):
        converters.append(f"quantize.grouped_mm.{recipe}")
        yield option(f"quantize.grouped_mm.{recipe}.fqns", "experts")
    if converters:
        yield option("model.converters", ",".join(converters))


def _degrees(job: Job) -> Iterator[str]:
    """Every degree, including those of 1, so that none comes from the TOML file."""
    mesh = job.plan.parallelism
    # torchtitan's shard degree does not count the context-parallel ranks.
    shards = mesh.shard // mesh.context if mesh.zero == 3 else 1
    yield _override("parallelism.data", mesh.data // shards)
    yield _override("parallelism.shard", shards)
    for name in ("tensor", "pipeline", "context", "expert"):
        yield _override(f"parallelism.{name}", getattr(mesh, name))
    if mesh.expert > 1:
        degree = 1 if mesh.has_whole_experts else mesh.tensor
        backend = "deepep" if mesh.expert_neighbours > 1 else "standard"
        yield _override("parallelism.expert_tensor", degree)
        yield option("parallelism.expert_parallel_comm_backend", backend)
    if mesh.zero == 3:
        # With a pipeline, torchtitan's default keeps the parameters gathered.
        policy = "always" if mesh.pipeline > 1 else "default"
        yield _override("parallelism.reshard", policy if mesh.reshard else "never")
    if mesh.async_tensor:
        yield _override("parallelism.async_tensor")
    if mesh.context > 1:
        key = "parallelism.context_method"
        balancer = "headtail" if mesh.context_balanced else "None"
        yield _override(key, job.named(key, TORCH_CONTEXT))
        yield option("parallelism.context_parallel_load_balancer", balancer)


def _pipeline(job: Job) -> Iterator[str]:
    if job.plan.parallelism.pipeline == 1:
        return
    key = "parallelism.schedule"
    yield _override(key, job.named(key, TORCHTITAN_SCHEDULES))
    yield _override("batch.micro", job.plan.batch.micro)
    modules = [
        [f"layers.{index}" for index in range(first, end)]
        for first, end in pairwise([0, *accumulate(job.stages)])
    ]
    modules[0].insert(0, "tok_embeddings")
    modules[-1] += ["norm", "output"]
    yield option("parallelism.module_fqns_per_model_part")
    yield from (f"    {','.join(names)}" for names in modules)


def _recomputation(job: Job) -> Iterator[str]:
    mesh = job.plan.parallelism
    interval = checkpoint_interval(mesh)
    if interval or mesh.recompute in {"operators", "compiled-operators"}:
        yield _override("parallelism.recompute", "selective")
        yield _override("parallelism.layers", interval or "op")
    else:
        yield _override("parallelism.recompute", mesh.recompute)
    if mesh.recompute_stops:
        yield option("activation_checkpoint.early_stop")
