"""Validates group sizes, tensor parallelism and activation checkpointing."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd, prod

from rehearsal.models.compressed_attention import OUTPUT_GROUPS
from rehearsal.models.model import Model
from rehearsal.models.operators import rank_grid
from rehearsal.models.recomputed_modules import has_module
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.building import divided, has_attention
from rehearsal.simulator.planning.tables.index import ClusterSection, ParallelismSection
from rehearsal.simulator.planning.tables.value_types import BY_OPERATORS, RECOMPUTED

# Of layers whose attention stores no scores, or that have none.
WITHOUT_SCORES = ", ".join(kind for kind in RECOMPUTED if kind != "selective")


def data_degree(parallelism: ParallelismSection, cluster: ClusterSection) -> int | None:
    """D, derived from the cluster if it is not given; None if impossible."""
    if "data" in parallelism.model_fields_set:
        return parallelism.data
    share = parallelism.tensor * parallelism.context * parallelism.pipeline
    return None if cluster.num_devices % share else cluster.num_devices // share


def degree_faults(parallelism: ParallelismSection, cluster: ClusterSection) -> Iterator[Fault]:
    """Fault if the degrees do not multiply to the number of devices."""
    tensor, pipeline = parallelism.tensor, parallelism.pipeline
    context = parallelism.context
    devices = cluster.num_devices
    share = tensor * context * pipeline
    machine = f"{cluster.nodes} x {cluster.devices_per_node} = {devices}"
    involves = (
        *("parallelism.data", "parallelism.tensor", "parallelism.pipeline"),
        "parallelism.context",
        *("cluster.nodes", "cluster.devices_per_node"),
    )
    is_given = "data" in parallelism.model_fields_set
    total = share * (parallelism.data if is_given else 1)
    if total == devices or (not is_given and devices % share == 0):
        return
    split = f"TP {tensor} x PP {pipeline}"
    if context > 1:
        split += f" x CP {context}"
    if is_given:
        split += f" x DP {parallelism.data}"
        problem = f"{split} = {total} GPUs, but the cluster has {machine}"
    else:
        replicas = f"DP would be {devices / share:.4g}"
        problem = f"the GPU count {machine} is not divisible by {split} = {share}"
        problem += f" ({replicas})"
    if devices % share == 0:
        remedy = f"try data = {devices // share}"
    else:
        remedy = _dividing_degrees(tensor, pipeline, context, devices)
    yield Fault("parallelism.data", problem, remedy, involves=involves)


def _dividing_degrees(tensor: int, pipeline: int, context: int, devices: int) -> str:
    """Change of one degree that makes their product divide `devices`."""
    degrees = {"pipeline": pipeline, "tensor": tensor, "context": context}
    for name, degree in degrees.items():
        others = prod(degrees.values()) // degree
        if devices % others == 0:
            return f"try {name} = {nearest_divisor(devices // others, degree)}"
    names = [name for name in ("tensor", "pipeline", "context") if degrees[name] > 1]
    return f"{' x '.join(names)} must divide {devices}"


def group_faults(parallelism: ParallelismSection, data: int) -> Iterator[Fault]:
    """Faults if neighbours among the data x context ranks form no whole groups."""
    replicas = data * parallelism.context
    for name, degree, parts in (
        ("expert", parallelism.expert_ranks, "expert-parallel group"),
        ("shard", parallelism.shard or 1, "shard group"),
    ):
        if replicas % degree:
            shown = f"DP {data} x CP {parallelism.context} = {replicas}"
            yield Fault(
                f"parallelism.{name}",
                f"{shown} is not divisible by the {parts} size {degree}",
                f"try {name} = {nearest_divisor(replicas, degree)}",
                involves=("parallelism.data", "parallelism.context"),
            )


def nearest_divisor(number: int, wanted: int) -> int:
    """Divisor of `number` nearest to `wanted`, the smaller of two.

    >>> nearest_divisor(96, 7)
    6
    """
    small = [d for d in range(1, int(number**0.5) + 1) if number % d == 0]
    divisors = sorted({*small, *(number // d for d in small)})
    return min(divisors, key=lambda divisor: abs(divisor - wanted))


def quotient(devices: int | None, degree: int) -> int:
    """Devices / degree, or 0 where that says nothing: gcd(0, n) = n."""
    return 0 if devices is None or devices % degree else devices // degree


_OF_FULL = {"recompute_early": False, "recompute_divided": False, "recompute_all": True}
"""Keys of full recomputation, and what they are without it."""


def recompute_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Fault if there is nothing that recomputation can drop."""
    mesh = parallelism
    for name, usual in _OF_FULL.items():
        if getattr(mesh, name) != usual and mesh.recompute != "full":
            problem = f'requires full activation checkpointing, but recompute is "{mesh.recompute}"'
            key, remedy = f"parallelism.{name}", 'set recompute = "full"'
            yield Fault(key, problem, remedy, involves=("parallelism.recompute",))
    yield from _stopping_faults(mesh)
    for name in ("sequence", "recompute_early"):
        if mesh.recompute_divided and getattr(mesh, name):
            parts = {
                "sequence": (
                    "has no effect with sequence parallelism, which already shards the saved inputs"
                )
            }
            problem = parts.get(
                name, ("cannot be combined with recompute_early, which keeps unsharded inputs")
            )
            key, involves = "parallelism.recompute_divided", (f"parallelism.{name}",)
            yield Fault(key, problem, "remove it", involves=involves)
    if parallelism.recompute in BY_OPERATORS and model.attention == "none":
        problem = f"this checkpointing mode requires a transformer, and {model.name} is not one"
        yield Fault("parallelism.recompute", problem, "allowed: none, full")
    for module in mesh.recompute_modules or ():
        if not has_module(model, module):
            problem = f"{model.name} has no {module} module"
            yield Fault("parallelism.recompute_modules", problem, f"remove {module}")
    is_core = mesh.recompute == "selective" and not mesh.recompute_modules
    if is_core and not has_attention(model):
        problem = (
            f"selective checkpointing recomputes attention scores, but {model.name} stores none"
        )
        others = "none, full" if model.attention == "none" else WITHOUT_SCORES
        yield Fault("parallelism.recompute", problem, f"allowed: {others}")


def _stopping_faults(mesh: ParallelismSection) -> Iterator[Fault]:
    """Faults where recomputation cannot stop before a block's end."""
    key = "parallelism.recompute_stops"
    if mesh.recompute_stops and mesh.recompute_early:
        problem = "cannot be combined with recompute_early, which always recomputes the whole stage"
        involves = ("parallelism.recompute_early",)
        yield Fault(key, problem, "remove it", involves=involves)
    if mesh.recompute_stops and mesh.gather == "weight":
        problem = 'cannot be combined with gather = "weight", which always recomputes whole layers'
        yield Fault(key, problem, "remove it", involves=("parallelism.gather",))


def tensor_faults(
    parallelism: ParallelismSection, model: Model, devices: int | None
) -> Iterator[Fault]:
    """Counts that the tensor ranks do not divide."""
    tensor = parallelism.tensor
    if tensor == 1:
        return
    key = "parallelism.tensor"
    if reason := model.refusals.get("tensor"):
        problem = f"tensor parallelism is not supported for {model.name}: {reason}"
        yield Fault(key, problem, "set tensor = 1, and shard the model with zero")
        return
    if not model.can_split_tensors:
        problem = f"{model.name} has no layer that supports tensor parallelism (tensor = {tensor})"
        yield Fault(key, problem, "remove tensor, or set it to 1")
        return
    if any(operator.name == OUTPUT_GROUPS for operator in model.layers[1].operators):
        problem = f"tensor parallelism is not supported for {model.name}, whose attention heads"
        problem += " all share one key"
        remedy = "set tensor = 1, and shard the model with expert and zero instead"
        yield Fault(key, problem, remedy, involves=("model.file",))
        return
    yield from _grid_faults(parallelism, model)
    counts = divided(model)
    kv_heads = counts.get("kv_heads", tensor)
    if tensor % kv_heads == 0:  # several ranks then hold copies of one
        counts.pop("kv_heads", None)
    if counts.get("heads") == kv_heads:
        counts.pop("kv_heads", None)  # one message is enough
    if parallelism.sequence:
        counts["sequence_length"] = model.tokens_per_sample
    own = quotient(devices, parallelism.pipeline * parallelism.context)
    for name, count in counts.items():
        if count % tensor:
            fitting = nearest_divisor(gcd(own, *counts.values()), tensor)
            padded = f"{name} = {-(-count // tensor) * tensor}"
            more = f", or pad to {padded}" if name == "vocabulary" else ""
            yield Fault(
                key,
                (f"{name} = {count} of {model.name} is not divisible by TP size {tensor}"),
                f"try tensor = {fitting}{more}",
                involves=(f"model.{name}", "model.name", "model.family"),
            )


def _grid_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """A grid of tensor ranks that is finer than the grid of neurons."""
    if model.smallest_grid is None:
        return
    layer, (height, width) = model.smallest_grid
    rows, columns = rank_grid(parallelism.tensor)
    if rows <= height and columns <= width:
        return
    problem = f"TP size {parallelism.tensor} splits feature maps into {rows} x {columns} tiles"
    problem += f", but {layer} of {model.name} has only {height} x {width} positions"
    side = min(height, width, rows)
    yield Fault("parallelism.tensor", problem, f"try tensor = {side * side}")
