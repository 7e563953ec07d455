"""Validate gradient compression settings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import get_args

from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.planning.sections.value_types import (
    CAST_COMPRESSIONS,
    Compression,
)
from rehearsal.simulator.primitives.compression.compressed_sizes import SPARSE_METHODS, Encoding

_COMPRESSION_KEY = "synchronization.compression"
_ZERO_KEYS = ("parallelism.zero",)
_COMPRESSION_METHODS_BY_OPTION = {
    "compression_rank": ("power-sgd",),
    "compression_share": SPARSE_METHODS,
    "compression_between_nodes": get_args(Compression),
}


def check_compression(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection | None,
    training: TrainingSection | None,
) -> Iterator[PlanIssue]:
    """Yield errors for gradient compression options that conflict or have no effect."""
    method = synchronization.compression
    for name, methods in _COMPRESSION_METHODS_BY_OPTION.items():
        field = SynchronizationSection.model_fields[name]
        is_default = getattr(synchronization, name) == field.default
        if not is_default and method not in methods:
            *leading, last = methods
            names = f"{', '.join(leading)} and {last}" if leading else last
            problem = f"applies only to {names}, but compression is {method or 'not set'}"
            key = f"synchronization.{name}"
            yield PlanIssue(key, problem, "remove it", related_keys=(_COMPRESSION_KEY,))
    if method is None:
        return
    uses_all_reduce = synchronization.spec.reduces_in_step
    if method == "power-sgd" and not uses_all_reduce:
        problem = "power-sgd needs two all-reduces and does not work with parameter servers"
        hint = "use another compression method"
        yield PlanIssue(_COMPRESSION_KEY, problem, hint, related_keys=("synchronization.scheme",))
    algorithm = synchronization.algorithm
    is_named = algorithm not in {"ring", *UNNAMED_ALGORITHMS}
    # These codes cannot be summed in transit, so no all-reduce runs.
    if Encoding(method).averaging != "in transit" and uses_all_reduce and is_named:
        problem = (
            f"{method} gradients are all-gathered, so the {algorithm} all-reduce"
            " algorithm does not apply"
        )
        related_keys = ("synchronization.algorithm",)
        yield PlanIssue(_COMPRESSION_KEY, problem, "remove algorithm", related_keys=related_keys)
    if parallelism and uses_all_reduce:
        yield from _check_compression_with_sharding(synchronization, parallelism, training)
    if training and method in CAST_COMPRESSIONS:
        reduce_dtype = training.gradient_precision
        if reduce_dtype != "fp32":
            problem = (
                f"{method} compression has no effect, because gradients are already"
                f" reduced in {reduce_dtype}"
            )
            related_keys = ("training.gradient_precision",)
            yield PlanIssue(_COMPRESSION_KEY, problem, "remove it", related_keys=related_keys)


def check_inter_node_compression(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection,
    cluster: ClusterSection,
    num_replicas: int,
) -> Iterator[PlanIssue]:
    """Check that DP groups align with nodes when only inter-node traffic is compressed."""
    if not synchronization.compression_between_nodes:
        return
    gpus_per_node = cluster.gpus_per_node
    ranks_per_stage = parallelism.tensor * num_replicas
    ranks_per_node_group = parallelism.tensor * replicas_per_node(
        parallelism, cluster, num_replicas
    )
    if ranks_per_stage % ranks_per_node_group or (
        ranks_per_node_group % gpus_per_node and gpus_per_node % ranks_per_stage
    ):
        problem = (
            "gradients are first reduced within each node, so all nodes must hold equally many"
            f" whole replicas, but DP {num_replicas} x TP {parallelism.tensor} does not divide"
            f" that way into nodes of {gpus_per_node} GPUs"
        )
        related_keys = ("parallelism.tensor", "cluster.gpus_per_node")
        key = "synchronization.compression_between_nodes"
        hint = "change the parallel sizes, or remove compression_between_nodes"
        yield PlanIssue(key, problem, hint, related_keys=related_keys)


def replicas_per_node(
    parallelism: ParallelismSection, cluster: ClusterSection, num_replicas: int
) -> int:
    """Return the number of data-parallel replicas that share a node."""
    return min(max(cluster.gpus_per_node // parallelism.tensor, 1), num_replicas)


def _check_compression_with_sharding(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection,
    training: TrainingSection | None,
) -> Iterator[PlanIssue]:
    """Check that the compression method supports ZeRO and expert parallelism.

    Source: DeepSpeed, `runtime/engine.py`, rejects 1-bit Adam with ZeRO. torch 2.13 has only 16-bit
    hooks for FSDP (`_comm_hooks/default_hooks.py`), and all hooks for DDP with
    `ZeroRedundancyOptimizer`.
    """
    method = synchronization.compression
    zero_stage = parallelism.zero
    is_torch = training is None or training.traits.uses_torch_sharding
    uses_zero_redundancy_optimizer = zero_stage == 1 and is_torch
    uses_zero_redundancy_optimizer &= not (parallelism.overlap_gather or parallelism.sum_whole)
    if zero_stage and synchronization.compression_between_nodes:
        problem = (
            "cannot be combined with ZeRO, which shards gradients across the ranks"
            " that would first reduce them within the node"
        )
        key = "synchronization.compression_between_nodes"
        related_keys = _ZERO_KEYS
        yield PlanIssue(key, problem, "remove it, or set zero = 0", related_keys=related_keys)
    if zero_stage and method not in CAST_COMPRESSIONS and not uses_zero_redundancy_optimizer:
        problem = f"{method} compression is not supported with ZeRO stage {zero_stage}"
        hint = (
            "use fp16 or bf16 compression, zero = 0, or zero = 1 with framework ="
            ' "torch", which all-reduces full gradients'
        )
        yield PlanIssue(_COMPRESSION_KEY, problem, hint, related_keys=_ZERO_KEYS)
    if parallelism.expert > 1:
        problem = "gradient compression is not supported with expert parallelism"
        yield PlanIssue(
            _COMPRESSION_KEY, problem, "set expert = 1", related_keys=("parallelism.expert",)
        )
