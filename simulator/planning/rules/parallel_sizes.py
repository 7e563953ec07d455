"""Validate parallel group sizes, tensor parallelism and activation checkpointing."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd, isqrt, prod

from rehearsal.models.attention_layers.compressed_attention import OUTPUT_GROUPS
from rehearsal.models.model import Model
from rehearsal.models.operators import build_rank_grid
from rehearsal.models.transformer_layers.selective_recompute import has_recompute_module
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.model_builder import (
    has_attention,
    tp_sharded_dimensions,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.value_types import (
    PER_OP_RECOMPUTE_MODES,
    RECOMPUTE_MODES,
)

# The checkpointing modes of layers that save no attention scores.
NON_SELECTIVE_RECOMPUTE_MODES = ", ".join(kind for kind in RECOMPUTE_MODES if kind != "selective")


def derive_dp_size(parallelism: ParallelismSection, cluster: ClusterSection) -> int | None:
    """Return the explicit or derived DP size, or None if it is not an integer."""
    if "data" in parallelism.model_fields_set:
        return parallelism.data
    gpus_per_replica = parallelism.tensor * parallelism.context * parallelism.pipeline
    dp_size, remainder = divmod(cluster.num_devices, gpus_per_replica)
    return None if remainder else dp_size


def check_world_size(
    parallelism: ParallelismSection, cluster: ClusterSection
) -> Iterator[PlanIssue]:
    """Check that the product of the parallel sizes equals the number of GPUs."""
    tp_size = parallelism.tensor
    pp_size = parallelism.pipeline
    cp_size = parallelism.context
    num_devices = cluster.num_devices
    gpus_per_replica = tp_size * cp_size * pp_size
    cluster_text = f"{cluster.nodes} x {cluster.gpus_per_node} = {num_devices}"
    related_keys = (
        *("parallelism.data", "parallelism.tensor", "parallelism.pipeline", "parallelism.context"),
        *("cluster.nodes", "cluster.gpus_per_node"),
    )
    has_explicit_dp = "data" in parallelism.model_fields_set
    world_size = gpus_per_replica * (parallelism.data if has_explicit_dp else 1)
    if world_size == num_devices or (not has_explicit_dp and num_devices % gpus_per_replica == 0):
        return
    layout_text = f"TP {tp_size} x PP {pp_size}"
    if cp_size > 1:
        layout_text += f" x CP {cp_size}"
    if has_explicit_dp:
        layout_text += f" x DP {parallelism.data}"
        problem = f"{layout_text} = {world_size} GPUs, but the cluster has {cluster_text}"
    else:
        problem = (
            f"the GPU count {cluster_text} is not divisible by {layout_text} = {gpus_per_replica}"
            f" (DP would be {num_devices / gpus_per_replica:.4g})"
        )
    if num_devices % gpus_per_replica == 0:
        hint = f"try data = {num_devices // gpus_per_replica}"
    else:
        hint = _suggest_parallel_size(tp_size, pp_size, cp_size, num_devices)
    yield PlanIssue("parallelism.data", problem, hint, related_keys=related_keys)


def _suggest_parallel_size(tp_size: int, pp_size: int, cp_size: int, num_devices: int) -> str:
    """Suggest changing one parallel size so that the product divides the GPU count."""
    sizes = {"pipeline": pp_size, "tensor": tp_size, "context": cp_size}
    for name, size in sizes.items():
        other_sizes_product = prod(sizes.values()) // size
        if num_devices % other_sizes_product == 0:
            return f"try {name} = {nearest_divisor(num_devices // other_sizes_product, size)}"
    names = [name for name in ("tensor", "pipeline", "context") if sizes[name] > 1]
    return f"{' x '.join(names)} must divide {num_devices}"


def check_group_sizes(parallelism: ParallelismSection, dp_size: int) -> Iterator[PlanIssue]:
    """Check that the EP and shard group sizes divide DP x CP."""
    num_replicas = dp_size * parallelism.context
    for name, size, group_name in (
        ("expert", parallelism.ep_replicas, "expert-parallel group"),
        ("shard", parallelism.shard or 1, "shard group"),
    ):
        if num_replicas % size:
            formula = f"DP {dp_size} x CP {parallelism.context} = {num_replicas}"
            yield PlanIssue(
                f"parallelism.{name}",
                f"{formula} is not divisible by the {group_name} size {size}",
                f"try {name} = {nearest_divisor(num_replicas, size)}",
                related_keys=("parallelism.data", "parallelism.context"),
            )


def sorted_divisors(number: int) -> list[int]:
    """Return the divisors of `number` in ascending order."""
    small_divisors = [d for d in range(1, isqrt(number) + 1) if number % d == 0]
    return sorted({*small_divisors, *(number // d for d in small_divisors)})


def nearest_divisor(number: int, target: int) -> int:
    """Return the divisor of `number` nearest to `target`; the smaller one on a tie.

    >>> nearest_divisor(96, 7)
    6
    """
    return min(sorted_divisors(number), key=lambda divisor: abs(divisor - target))


def exact_quotient_or_zero(num_devices: int | None, size: int) -> int:
    """Return `num_devices / size` if it is an integer, else 0, which `gcd` ignores."""
    return 0 if num_devices is None or num_devices % size else num_devices // size


_FULL_RECOMPUTE_DEFAULTS = {
    "recompute_early": False,
    "distribute_saved_activations": False,
    "recompute_all": True,
}
"""Keys that require `recompute = "full"`, with their defaults."""


def check_recompute(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Check the activation checkpointing settings against each other and the model."""
    for name, default in _FULL_RECOMPUTE_DEFAULTS.items():
        if getattr(parallelism, name) != default and parallelism.recompute != "full":
            mode = parallelism.recompute
            problem = f'requires full activation checkpointing, but recompute is "{mode}"'
            key = f"parallelism.{name}"
            hint = 'set recompute = "full"'
            yield PlanIssue(key, problem, hint, related_keys=("parallelism.recompute",))

    # Variants of full checkpointing that exclude each other.
    key = "parallelism.recompute_stops"
    if parallelism.recompute_stops and parallelism.recompute_early:
        problem = "cannot be combined with recompute_early, which always recomputes the whole stage"
        yield PlanIssue(key, problem, "remove it", related_keys=("parallelism.recompute_early",))
    if parallelism.recompute_stops and parallelism.gather == "weight":
        problem = 'cannot be combined with gather = "weight", which always recomputes whole layers'
        yield PlanIssue(key, problem, "remove it", related_keys=("parallelism.gather",))
    for name in ("sequence", "recompute_early"):
        if parallelism.distribute_saved_activations and getattr(parallelism, name):
            problem = (
                "has no effect with sequence parallelism, which already shards the saved inputs"
                if name == "sequence"
                else "cannot be combined with recompute_early, which keeps unsharded inputs"
            )
            key = "parallelism.distribute_saved_activations"
            related_keys = (f"parallelism.{name}",)
            yield PlanIssue(key, problem, "remove it", related_keys=related_keys)

    # The other modes name operators or modules, which the model must have.
    if parallelism.recompute in PER_OP_RECOMPUTE_MODES and model.attention == "none":
        problem = f"this checkpointing mode requires a transformer, and {model.name} is not one"
        yield PlanIssue("parallelism.recompute", problem, "allowed: none, full")
    for module in parallelism.recompute_modules or ():
        if not has_recompute_module(model, module):
            problem = f"{model.name} has no {module} module"
            yield PlanIssue("parallelism.recompute_modules", problem, f"remove {module}")
    recomputes_core_attention = (
        parallelism.recompute == "selective" and not parallelism.recompute_modules
    )
    if recomputes_core_attention and not has_attention(model):
        problem = (
            f"selective checkpointing recomputes attention scores, but {model.name} stores none"
        )
        allowed_modes = "none, full" if model.attention == "none" else NON_SELECTIVE_RECOMPUTE_MODES
        yield PlanIssue("parallelism.recompute", problem, f"allowed: {allowed_modes}")


def check_tensor_parallelism(
    parallelism: ParallelismSection, model: Model, num_devices: int | None
) -> Iterator[PlanIssue]:
    """Check that the model supports TP and that the TP size divides its dimensions."""
    tp_size = parallelism.tensor
    if tp_size == 1:
        return
    key = "parallelism.tensor"
    if reason := model.unsupported_parallelism.get("tensor"):
        problem = f"tensor parallelism is not supported for {model.name}: {reason}"
        yield PlanIssue(key, problem, "set tensor = 1, and shard the model with zero")
        return
    if not model.supports_tensor_parallel:
        problem = f"{model.name} has no layer that supports tensor parallelism (tensor = {tp_size})"
        yield PlanIssue(key, problem, "remove tensor, or set it to 1")
        return
    block = model.layers[1]
    if OUTPUT_GROUPS in {operator.name for operator in block.operators} - block.tp_replicated:
        problem = f"tensor parallelism is not supported for {model.name}, whose attention heads"
        problem += " all share one key"
        hint = "set tensor = 1, and shard the model with expert and zero instead"
        yield PlanIssue(key, problem, hint, related_keys=("model.file",))
        return
    yield from _check_spatial_tiles(parallelism, model)
    dimensions = tp_sharded_dimensions(model)
    kv_heads = dimensions.get("kv_heads", tp_size)
    if tp_size % kv_heads == 0:  # KV heads are then replicated across ranks
        dimensions.pop("kv_heads", None)
    if dimensions.get("heads") == kv_heads:
        dimensions.pop("kv_heads", None)  # one message is enough
    if parallelism.sequence:
        dimensions["sequence_length"] = model.tokens_per_sample
    # 0 if the GPU count is unknown, which `gcd` ignores.
    max_tp_size = exact_quotient_or_zero(num_devices, parallelism.pipeline * parallelism.context)
    for name, dimension in dimensions.items():
        if dimension % tp_size:
            suggested_tp_size = nearest_divisor(gcd(max_tp_size, *dimensions.values()), tp_size)
            padded_assignment = f"{name} = {-(-dimension // tp_size) * tp_size}"
            padding_hint = f", or pad to {padded_assignment}" if name == "vocabulary" else ""
            yield PlanIssue(
                key,
                f"{name} = {dimension} of {model.name} is not divisible by TP size {tp_size}",
                f"try tensor = {suggested_tp_size}{padding_hint}",
                related_keys=(f"model.{name}", "model.name", "model.family"),
            )


def _check_spatial_tiles(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Check that spatial parallelism does not split a feature map finer than its pixels."""
    if model.smallest_spatial_output is None:
        return
    layer_name, (height, width) = model.smallest_spatial_output
    num_tile_rows, num_tile_columns = build_rank_grid(parallelism.tensor)
    if num_tile_rows <= height and num_tile_columns <= width:
        return
    problem = (
        f"TP size {parallelism.tensor} splits feature maps into"
        f" {num_tile_rows} x {num_tile_columns} tiles"
    )
    problem += f", but {layer_name} of {model.name} has only {height} x {width} positions"
    side = min(height, width, num_tile_rows)
    yield PlanIssue("parallelism.tensor", problem, f"try tensor = {side * side}")
