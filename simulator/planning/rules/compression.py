"""Validates gradient compression settings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import get_args

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.tables.index import (
    ClusterSection,
    ParallelismSection,
    SynchronizationSection,
    TrainingSection,
)
from rehearsal.simulator.planning.tables.value_types import GATHERED, HALVED, Compression

_KEY = "synchronization.compression"
_ZERO = ("parallelism.zero",)
_OWN = {
    "compression_rank": ("power-sgd",),
    "compression_share": ("top-k", "random-k"),
    "compression_between_nodes": get_args(Compression),
}


def compression_faults(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection | None,
    training: TrainingSection | None,
) -> Iterator[Fault]:
    """Faults in how gradients are compressed, and where they cannot be."""
    method = synchronization.compression
    for name, methods in _OWN.items():
        field = SynchronizationSection.model_fields[name]
        is_usual = getattr(synchronization, name) == field.default
        if not is_usual and method not in methods:
            *others, last = methods
            names = f"{', '.join(others)} and {last}" if others else last
            problem = f"applies only to {names}, but compression is {method or 'not set'}"
            key = f"synchronization.{name}"
            yield Fault(key, problem, "remove it", involves=(_KEY,))
    if method is None:
        return
    is_summed = synchronization.spec.reduces_in_step
    if method == "power-sgd" and not is_summed:
        problem = "power-sgd needs two all-reduces and does not work with parameter servers"
        yield Fault(
            _KEY, problem, "use another compression method", involves=("synchronization.scheme",)
        )
    algorithm = synchronization.algorithm
    if method in GATHERED and is_summed and algorithm not in {"ring", "auto"}:
        problem = (
            f"{method} gradients are all-gathered, so the {algorithm} all-reduce"
            " algorithm does not apply"
        )
        involves = ("synchronization.algorithm",)
        yield Fault(_KEY, problem, "remove algorithm", involves=involves)
    if parallelism and is_summed:
        yield from _split_faults(synchronization, parallelism, training)
    if training and method in HALVED:
        sent = training.gradient_precision
        if sent != "fp32":
            problem = (
                f"{method} compression has no effect, because gradients are already"
                f" reduced in {sent}"
            )
            involves = ("training.gradient_precision",)
            yield Fault(_KEY, problem, "remove it", involves=involves)


def node_faults(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection,
    cluster: ClusterSection,
    replicas: int,
) -> Iterator[Fault]:
    """Fault if not all nodes have as many replicas to sum before they compress.

    Args:
        synchronization: how replicas agree.
        parallelism: how a replica is divided.
        cluster: the hardware.
        replicas: that hold the same parameters [1].
    """
    if not synchronization.compression_between_nodes:
        return
    node, plane = cluster.devices_per_node, parallelism.tensor * replicas
    block = parallelism.tensor * replicas_on_node(parallelism, cluster, replicas)
    if plane % block or (block % node and node % plane):
        problem = (
            f"data-parallel groups with TP size {parallelism.tensor} do not align"
            f" with nodes of {node} GPUs"
        )
        involves = ("parallelism.tensor", "cluster.devices_per_node")
        key = "synchronization.compression_between_nodes"
        yield Fault(key, problem, "remove it", involves=involves)


def replicas_on_node(
    parallelism: ParallelismSection, cluster: ClusterSection, replicas: int
) -> int:
    """Neighbours among replicas that share a node [1]."""
    return min(max(cluster.devices_per_node // parallelism.tensor, 1), replicas)


def _split_faults(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection,
    training: TrainingSection | None,
) -> Iterator[Fault]:
    """Replicas that divide states or experts, and what they cannot compress.

    Source: DeepSpeed, `runtime/engine.py`, refuses 1-bit Adam beside ZeRO; torch 2.13
        has hooks of 16 bits alone for FSDP (`_comm_hooks/default_hooks.py`), and for
        DDP, beside `ZeroRedundancyOptimizer`, all.
    """
    method, zero = synchronization.compression, parallelism.zero
    is_torch = training is None or training.framework == "torch"
    has_owners = zero == 1 and is_torch
    has_owners &= not (parallelism.overlap_gather or parallelism.sum_whole)
    if zero and synchronization.compression_between_nodes:
        problem = (
            "cannot be combined with ZeRO, which shards gradients across the ranks"
            " that would first reduce them within the node"
        )
        key, involves = "synchronization.compression_between_nodes", _ZERO
        yield Fault(key, problem, "remove it, or set zero = 0", involves=involves)
    if zero and method not in HALVED and not has_owners:
        problem = f"{method} compression is not supported with ZeRO stage {zero}"
        remedy = (
            "use fp16 or bf16 compression, zero = 0, or zero = 1 with framework ="
            ' "torch", which all-reduces full gradients'
        )
        yield Fault(_KEY, problem, remedy, involves=_ZERO)
    if parallelism.expert > 1:
        problem = "gradient compression is not supported with expert parallelism"
        involves = ("parallelism.expert",)
        yield Fault(_KEY, problem, "set expert = 1", involves=involves)
