"""The terms in which a library's supported layouts are stated, and the check."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.tables.index import (
    BatchSection,
    ClusterSection,
    LayerSection,
    ModelSection,
    ParallelismSection,
    SynchronizationSection,
    TrainingSection,
)
from rehearsal.simulator.planning.text.dumping import toml_value


class Job(Protocol):
    """The tables of a `Plan` that decide whether a library can launch it."""

    model: ModelSection
    batch: BatchSection
    parallelism: ParallelismSection
    training: TrainingSection
    synchronization: SynchronizationSection
    cluster: ClusterSection


class Feature(NamedTuple):
    """An optional part of a layout, which a library either has or lacks."""

    name: str
    is_used: Callable[[ParallelismSection], bool]


def _has_uneven_stages(mesh: ParallelismSection) -> bool:
    return len(set(mesh.stages or ())) > 1


def is_hybrid_sharded(mesh: ParallelismSection) -> bool:
    """Whether states are sharded within groups of the data-parallel ranks (HSDP)."""
    return mesh.zero > 0 and mesh.shard < mesh.replicas


FEATURES: Mapping[str, Feature] = {
    "tensor": Feature("tensor parallelism", lambda m: m.tensor > 1),
    "pipeline": Feature("pipeline parallelism", lambda m: m.pipeline > 1),
    "context": Feature("context parallelism", lambda m: m.context > 1),
    "expert": Feature("expert parallelism", lambda m: m.expert > 1),
    "sequence": Feature("sequence parallelism", lambda m: m.sequence),
    "async_tensor": Feature("asynchronous tensor parallelism", lambda m: m.async_tensor),
    "expert_tensor": Feature(
        "unsharded experts with tensor parallelism", lambda m: m.has_whole_experts
    ),
    "expert_neighbours": Feature(
        "hierarchical token dispatch (DeepEP)", lambda m: m.expert_neighbours > 1
    ),
    "context_balanced": Feature(
        "context parallelism without load balancing",
        lambda m: m.context > 1 and not m.context_balanced,
    ),
    "shard": Feature("hybrid sharding (HSDP)", is_hybrid_sharded),
    "reshard": Feature("keeping parameters gathered", lambda m: not m.reshard),
    "overlap_gather": Feature("overlapping the parameter all-gather", lambda m: m.overlap_gather),
    "stages": Feature("uneven pipeline stages", _has_uneven_stages),
    "balance": Feature("uneven pipeline stages", lambda m: m.pipeline > 1 and m.balance == "time"),
    "order": Feature(
        "placing pipeline ranks before data-parallel ranks",
        lambda m: m.order == "tensor-pipeline-data" and min(m.pipeline, m.data) > 1,
    ),
    "overlap_passes": Feature(
        "overlapping forward and backward passes", lambda m: bool(m.overlap_passes)
    ),
    "recompute_divided": Feature(
        "sharding checkpointed activations", lambda m: m.recompute_divided
    ),
    "recompute_modules": Feature(
        "recomputing named modules",
        lambda m: m.recompute == "selective" and m.recompute_modules is not None,
    ),
    "recompute_early": Feature("early recomputation", lambda m: m.recompute_early),
    "recompute_all": Feature(
        "exempting a micro-batch from recomputation", lambda m: not m.recompute_all
    ),
}
"""Features by their key in `[parallelism]`."""


class Conflict(NamedTuple):
    """A combination that a library rejects although it supports each part.

    Fields:
        key: the key in `[parallelism]` to change.
        name: completes "does not support ...".
        remedy: what to write instead.
        applies: whether a job has the combination.
    """

    key: str
    name: str
    remedy: str
    applies: Callable[[Job], bool]


def _no_overrides(_: ParallelismSection) -> bool:
    return False


def only_recomputes(rule: LayerSection) -> bool:
    """Whether a per-layer override only turns full recomputation on or off."""
    keys = rule.model_dump(exclude_none=True, exclude={"match", "blocks", "stage_blocks"})
    return keys.keys() == {"recompute"} and rule.recompute in {"none", "full"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Support:
    """The layouts that a library can launch.

    Fields:
        version: the release or commit that this was checked against.
        source: the files that were read.
        zero: ZeRO stages.
        features: keys of `FEATURES`.
        schedules: pipeline schedules.
        context_methods: kinds of context parallelism, if it has that feature.
        recompute: activation checkpointing modes.
        allows_overrides: whether it can launch a layout's `[[parallelism.layers]]`.
        conflicts: combinations of the above that it rejects.
    """

    version: str
    source: str
    zero: tuple[int, ...]
    features: tuple[str, ...] = ()
    schedules: tuple[str, ...] = ()
    context_methods: tuple[str, ...] = ("ring", "all-gather")
    recompute: tuple[str, ...] = ("none", "full")
    allows_overrides: Callable[[ParallelismSection], bool] = _no_overrides
    conflicts: tuple[Conflict, ...] = ()

    def faults(self, job: Job, library: str) -> Iterator[Fault]:
        """One error for each setting of `job` that `library` cannot launch."""
        for key, name, remedy in self._missing(job):
            problem = f"{library} does not support {name}"
            involves = ("training.library",)
            yield Fault(f"parallelism.{key}", problem, remedy, involves=involves)

    def _missing(self, job: Job) -> Iterator[tuple[str, str, str]]:
        mesh = job.parallelism
        for key, feature in FEATURES.items():
            if key not in self.features and feature.is_used(mesh):
                yield key, feature.name, "remove the key, or use another library"
        if mesh.replicas > 1 and mesh.zero not in self.zero:
            yield "zero", f"ZeRO stage {mesh.zero}", _use(self.zero)
        if mesh.pipeline > 1 and self.schedules and mesh.schedule not in self.schedules:
            yield "schedule", f"the {mesh.schedule} schedule", _use(self.schedules)
        method, methods = mesh.context_method, self.context_methods
        if mesh.context > 1 and "context" in self.features and method not in methods:
            remedy = f"for context_method, {_use(methods)}"
            yield "context", f"{method} context parallelism", remedy
        if mesh.recompute not in self.recompute:
            yield "recompute", f'recompute = "{mesh.recompute}"', _use(self.recompute)
        if mesh.layers and not self.allows_overrides(mesh):
            yield "layers", "these per-layer overrides", "remove [[parallelism.layers]]"
        for conflict in self.conflicts:
            if conflict.applies(job):
                yield conflict.key, conflict.name, conflict.remedy


def _use(values: tuple[object, ...]) -> str:
    *others, last = map(toml_value, values)
    return f"use {', '.join(others)} or {last}" if others else f"use {last}"
