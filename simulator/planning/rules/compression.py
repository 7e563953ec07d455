"""What compressed gradients ask of a plan."""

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
from rehearsal.simulator.planning.tables.value_types import (
    GATHERED,
    HALVED,
    Compression,
)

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
            problem = f"is of {names}, and compression is {method or 'left out'}"
            key = f"synchronization.{name}"
            yield Fault(key, problem, "take it out", involves=(_KEY,))
    if method is None:
        return
    is_summed = synchronization.spec.reduces_in_step
    if method == "power-sgd" and not is_summed:
        problem = "power-sgd sums factors twice among all, which no server does"
        yield Fault(
            _KEY, problem, "choose another", involves=("synchronization.scheme",)
        )
    algorithm = synchronization.algorithm
    if method in GATHERED and is_summed and algorithm not in {"ring", "auto"}:
        problem = f"{method} is gathered, and {algorithm} sums gradients on their way"
        involves = ("synchronization.algorithm",)
        yield Fault(_KEY, problem, "leave algorithm out", involves=involves)
    if parallelism and is_summed:
        yield from _split_faults(synchronization, parallelism, training)
    if training and method in HALVED:
        sent = training.gradient_precision
        if sent != "fp32":
            problem = f"{method}, but gradients are summed in {sent} anyway"
            involves = ("training.gradient_precision",)
            yield Fault(_KEY, problem, "take it out", involves=involves)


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
            f"replicas of {parallelism.tensor} devices do not fill nodes of {node}"
        )
        involves = ("parallelism.tensor", "cluster.devices_per_node")
        key = "synchronization.compression_between_nodes"
        yield Fault(key, problem, "take it out", involves=involves)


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
        problem = "zero divides states among the very replicas that would first sum"
        key, involves = "synchronization.compression_between_nodes", _ZERO
        yield Fault(key, problem, "take it out, or write zero = 0", involves=involves)
    if zero and method not in HALVED and not has_owners:
        problem = f"no library reduces {method} gradients into parts, as zero = {zero}"
        remedy = (
            'take fp16 or bf16, write zero = 0, or zero = 1 with framework = "torch",'
            " which sums whole gradients"
        )
        yield Fault(_KEY, f"{problem} does", remedy, involves=_ZERO)
    if parallelism.expert > 1:
        problem = "compression and divided experts are not built together yet"
        involves = ("parallelism.expert",)
        yield Fault(_KEY, problem, "write expert = 1", involves=involves)
