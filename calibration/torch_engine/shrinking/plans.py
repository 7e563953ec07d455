"""A plan reduced until it runs here in seconds.

The layout is the smallest of its kind. The model is the largest whose step stays within
a budget, so that kernels and not Python take most of the time where that is possible.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rehearsal.calibration.torch_engine.plan_keys import Change, as_run
from rehearsal.calibration.torch_engine.refusals import refuse
from rehearsal.calibration.torch_engine.shrinking.hardware import Hardware
from rehearsal.calibration.torch_engine.shrinking.layout import Keys, layouts
from rehearsal.calibration.torch_engine.shrinking.sizes import smaller_models
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.topologies.units import parse_quantity

_STEP_FLOP = {"cpu": 7e9, "cuda": 1e13}  # per core or GPU: about 0.1 s
_SLOW_ON_CPUS = {"fp16": 50, "bf16": 4}  # most have no GEMM kernels for these
_PARAMETERS_PER_CORE = 4e6  # summed over replicas
_BYTES_PER_PARAMETER = 64  # four times Adam's states, to leave room for activations
_MESSAGE = {"cpu": parse_quantity("16 MiB", "B"), "cuda": parse_quantity("1 GiB", "B")}
_PLAIN = ("1f1b", "gpipe", "interleaved")  # one micro-batch per stage fills these
_VECTORS, _CELLS, _QUERIES = 200_000, 1024, 200

_OF_OTHER_HARDWARE = (
    *("stage_times", "device_step", "run", "expect"),
    *("synchronization.bandwidth", "synchronization.latency"),
    *("synchronization.ring_order", "collective.ring_order", "collective.protocol"),
    "similarity_search.scan_rate",
)
_DEGREES = ("tensor", "pipeline", "context", "expert", "data", "zero", "schedule")
_KEPT = {
    *(f"parallelism.{name}" for name in (*_DEGREES, "layers", "sequence", "shard")),
    *("synchronization.scheme", "synchronization.workers", "synchronization.threads"),
    *("model.name", "model.family", "model.file"),
}
"""Keys that make a plan what it is; they are never removed to make it run."""


@dataclass(frozen=True, slots=True)
class Shrunk:
    """A reduced plan.

    Fields:
        plan: what runs.
        hardware: where it runs.
        profile: of this machine, if the plan is predicted with one.
        changes: keys that differ from the full-size plan.
    """

    plan: PlanFile
    hardware: Hardware
    profile: Path | None
    changes: tuple[Change, ...]


def shrink(plan: PlanFile, hardware: Hardware, profile: Path | None = None) -> Shrunk:
    """Reduce a plan of any kind.

    Args:
        plan: at full size.
        hardware: that is to run it.
        profile: written by `simulate calibrate`; it replaces the plan's device.

    Raises:
        PlanError: real runs support no reduced plan with this layout and scheme, or the
            profile lacks its precision.
    """
    tables = plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    for key in _OF_OTHER_HARDWARE:
        table, _, name = key.rpartition(".")
        (tables.get(table, {}) if table else tables).pop(name, None)
    tables["cluster"] = {"device": str(profile or plan.cluster.device)}  # type: ignore[attr-defined]
    builder = _Builder(tables, hardware, profile)
    if isinstance(plan, Plan):
        plan = with_micro_batches(plan)
        small, keys, reasons = _training(plan, builder)
    else:
        assert isinstance(plan, CollectivePlan | SimilaritySearchPlan), "no other kind"
        is_collective = isinstance(plan, CollectivePlan)
        keys = _collective(plan, hardware) if is_collective else _search(plan)  # type: ignore[arg-type]
        small, reasons = builder.build(plan, keys)
    changes = (
        Change(key, _value(plan, key), _value(small, key), reasons.get(key, ""))
        for key in keys | reasons
    )
    changed = tuple(change for change in changes if change.planned != change.used)
    return Shrunk(small, hardware, profile, changed)


@dataclass(frozen=True, slots=True)
class _Builder:
    """Builds plans from the full-size plan's tables, on this machine's links."""

    tables: Mapping[str, Any]
    hardware: Hardware
    profile: Path | None

    def build(self, whole: Any, keys: Keys) -> tuple[Any, dict[str, str]]:
        """A plan that runs, and why further keys were removed to get there."""
        keys, reasons = keys | self._cluster(whole, keys), dict[str, str]()
        while True:
            try:
                plan = type(whole).from_mapping(self.tables, keys)
                if isinstance(plan, Plan):
                    refuse(as_run(plan))
            except PlanError as error:
                found = {
                    fault.key: fault.problem
                    for fault in error.faults
                    if fault.key not in keys and self._is_optional(fault)
                }
                if not found:
                    raise
                keys, reasons = keys | dict.fromkeys(found), reasons | found
            else:
                return plan, reasons

    def _is_optional(self, fault: Fault) -> bool:
        table, _, name = fault.key.partition(".")
        return fault.key not in _KEPT and name in self.tables.get(table, {})

    def _cluster(self, whole: Any, keys: Keys) -> Keys:
        """Links between local ranks, and the cores that they share."""
        nodes = keys["cluster.nodes"]
        ranks = nodes * keys["cluster.devices_per_node"]
        is_cpu = self.hardware.device == "cpu"
        link = "loopback" if is_cpu else whole.cluster.fabric or "pcie-4-x16"
        cluster: Keys = {"cluster.fabric": link} if is_cpu or not self.profile else {}
        sync = whole.synchronization if isinstance(whole, Plan) else None
        if nodes > 1 or (sync and sync.dedicated_servers):
            cluster["cluster.network.link"] = "loopback"
        if sync and sync.has_threads:  # they need shared memory
            cluster["cluster.fabric"] = "qpi"
        if sync and self.profile and is_cpu:
            if sync.server_device:
                cluster["synchronization.server_device"] = str(self.profile)
            if ranks >= self.hardware.units and not sync.spec.is_relaxed:
                cluster["cluster.shared_cores"] = self.hardware.units
        return cluster


def _training(plan: Plan, builder: _Builder) -> tuple[Plan, Keys, dict[str, str]]:
    """The largest valid candidate within the budget, or else the cheapest."""
    errors: list[PlanError] = []
    for layout in layouts(plan):
        valid = []
        for keys in _candidates(plan, layout):
            try:
                small, reasons = builder.build(plan, keys)
            except PlanError as error:
                errors.append(error)
                continue
            cost = _cost(small, builder.hardware)
            valid.append((cost, (small, keys, reasons)))
            if cost <= 1:
                break
        if valid:
            return min(valid, key=lambda each: each[0])[1]
    # The error with the fewest faults is about the plan, not about a reduced size.
    faults = min((error.faults for error in errors), key=len)
    raise PlanError([Fault(each.key, each.problem, each.remedy) for each in faults])


def _candidates(plan: Plan, layout: Keys) -> Iterator[Keys]:
    """The layout with ever smaller batches and models."""
    mesh, sync, micro = plan.parallelism, plan.synchronization, plan.batch.micro
    pipeline = layout["parallelism.pipeline"]
    keys = dict(layout)
    for name in ("zero", "recompute"):  # chosen because memory is short at full size
        is_default = getattr(mesh, name) == type(mesh).model_fields[name].default
        if not is_default and name not in mesh.model_fields_set:
            keys[f"parallelism.{name}"] = getattr(mesh, name)
    keys["training.gradient_precision"] = plan.training.gradient_precision
    if sync.has_threads:
        keys["cluster.cores"] = 1
    count = min(plan.num_microbatches, 2 if mesh.schedule in _PLAIN else 2 * pipeline)
    portions = keys.get("synchronization.portions", sync.portions)
    batches = portions or count * layout["parallelism.data"]
    small = min(micro, 2 if plan.build_model().tokens_per_sample > 1 else 8)
    yield keys | {"batch.micro": micro, "batch.global": micro * batches}
    keys |= {"batch.micro": small, "batch.global": small * batches}
    yield keys
    if any(rule.blocks or rule.stage_blocks for rule in mesh.layers):
        keys["parallelism.layers"] = _rules_for_first_block(plan)
    if plan.batch.mean_length:
        lengths = ("mean_length", "length_deviation", "padding")
        keys |= {f"batch.{name}": None for name in lengths}
    stages = mesh.num_stages // mesh.pipeline if pipeline > 1 else 1
    for model in smaller_models(plan, pipeline * min(stages, 2)):
        yield keys | model


def _rules_for_first_block(plan: Plan) -> list[Keys]:
    """Per-layer rules whose selections of blocks are cut to the first."""
    rules = [rule.model_dump(exclude_unset=True) for rule in plan.parallelism.layers]
    selectors = ("blocks", "stage_blocks")
    return [rule | {key: ":1" for key in selectors if rule.get(key)} for rule in rules]


def _cost(plan: Plan, hardware: Hardware) -> float:
    """FLOPs or parameters of a step, as a multiple of their budget [1]."""
    model = plan.build_model()
    flop = (model.forward_flop() + model.backward_flop()) * plan.batch.global_
    used = min(hardware.units, plan.world_size)
    if hardware.device == "cuda":
        size = model.parameters * _BYTES_PER_PARAMETER / hardware.free
    else:
        flop *= _SLOW_ON_CPUS.get(plan.training.precision, 1)
        size = model.parameters * plan.parallelism.replicas / _PARAMETERS_PER_CORE / used
    return max(flop / _STEP_FLOP[hardware.device] / used, size)


def _collective(plan: CollectivePlan, hardware: Hardware) -> Keys:
    """One rank per core or GPU; two nodes stay, for hierarchical algorithms."""
    section, cluster = plan.collective, plan.cluster
    ranks = min(plan.num_ranks, max(2 ** (hardware.units.bit_length() - 1), 2))
    nodes = 1
    if section.algorithm != "auto" and min(cluster.nodes, cluster.devices_per_node) > 1:
        nodes, ranks = 2, max(ranks, 4)
    return {
        "collective.size": f"{min(section.size, _MESSAGE[hardware.device]):.0f} B",
        "collective.calls": min(section.calls, 16),
        "collective.ranks": None,
        "collective.servers": section.servers and min(section.servers, ranks),
        "cluster.nodes": nodes,
        "cluster.devices_per_node": ranks // nodes,
    }


def _search(plan: SimilaritySearchPlan) -> Keys:
    """A small index with up to two shards and two replicas."""
    section, shards = plan.similarity_search, min(plan.shards, 2)
    vectors = min(section.vectors, _VECTORS)
    cells = int(min(section.cells, _CELLS, vectors))
    keys = {
        "vectors": vectors,
        "cells": cells,
        "probes": min(section.probes, cells),
        "batch": min(section.batch, _QUERIES),
        "shards": shards,
        **dict.fromkeys(("multi_index", "max_codes", "passing")),  # not run on Faiss
    }
    return {f"similarity_search.{name}": value for name, value in keys.items()} | {
        "cluster.nodes": 1,
        "cluster.devices_per_node": shards * min(plan.copies, 2),
    }


def _value(plan: PlanFile, key: str) -> Any:
    """A key's value, also where it is the catalogue model's or a default."""
    table, _, name = key.partition(".")
    value = getattr(plan, table).model_dump(by_alias=True, exclude_none=True).get(name)
    if value is None and table == "model" and isinstance(plan, Plan):
        shape = plan.build_model().shape
        for part in (shape.experts, shape.latent, shape) if shape else ():
            if isinstance(found := getattr(part, name, None), int):
                return found
    return value
