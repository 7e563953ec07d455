"""Small variants of a job that are cheap to run, and that each stress another component."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import product
from operator import attrgetter
from typing import Any, NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import (
    CLUSTER_SIZE_KEYS,
    Variant,
    list_fixed_sizes,
    list_written_defaults,
)
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan

SAME_JOB = "the same job at another size"

_MAX_NODE_DOUBLINGS = 6  # in search of a size that fits in memory
_SHORT_SEQUENCE: int = 128
_MEDIUM_SEQUENCE: int = 1024
_LONG_SEQUENCE: int = 32768
_LARGE_MICRO_BATCH = 16
_FEW_MICRO_BATCHES = "few micro-batches expose communication"
_LENGTHS = (
    (_SHORT_SEQUENCE, "tiny kernels expose the host"),
    (_LONG_SEQUENCE // 4, "long sequences expose attention"),
    (_LONG_SEQUENCE, "long sequences expose attention"),
)
_UNSHARDED_KEYS = (
    *("tensor", "context", "expert", "sequence", "async_tensor", "shard"),
    *("pipeline", "virtual_stages", "schedule"),
)
_CHOICE_KEYS = ("batch.micro", "parallelism.zero", "parallelism.shard", "parallelism.recompute")

_Changes = dict[str, Any]
_DEPTHS: tuple[_Changes, ...] = ({}, {"model.layers": 4}, {"model.layers": 2})  # until one fits


class Probe(NamedTuple):
    """A variant of a job, whose label says what it exposes, and the changed plan."""

    variant: Variant
    plan: ResolvedPlan


def vary_plan(plan: ResolvedPlan, overrides: Mapping[str, Any]) -> ResolvedPlan:
    """Return a variant with the same micro-batch size and other automatic defaults."""
    variant = Variant(overrides, is_correction=True)
    if plan.source.rollout:  # a written micro-batch size would count samples, not sequences
        return resolve_plan(variant.apply(plan.source))
    # Not resolved again: new choices would make it another job than the measured one.
    return freeze_plan(plan.source.replace(automatic_values(plan) | variant.overrides(plan.source)))


def iter_probes(plan: ResolvedPlan, max_nodes: int) -> Iterator[Probe]:
    """Yield variants of a job on at most `max_nodes` nodes that may fit in memory."""
    if plan.cluster.has_unequal_nodes:
        probes = list(_iter_jobs_on_same_nodes(plan))
    else:
        probes = [*_iter_smaller_jobs(plan, max_nodes), *_iter_stress_tests(plan, max_nodes)]
    yield from {probe.variant.key: probe for probe in reversed(probes)}.values()


def _iter_jobs_on_same_nodes(plan: ResolvedPlan) -> Iterator[Probe]:
    """Yield short variants of a job whose nodes differ, so that none of them can be left out."""
    tests: list[tuple[_Changes, str]] = [({}, _FEW_MICRO_BATCHES)]
    if plan.built_model.attention != "none":
        tests += [({"model.sequence_length": length}, why) for length, why in _LENGTHS]
    for changes, purpose in tests:
        if probe := _make_probe(plan, changes, purpose):
            yield probe


def _iter_smaller_jobs(plan: ResolvedPlan, max_nodes: int) -> Iterator[Probe]:
    """Yield the job at the two smallest sizes that fit, also with few micro-batches."""
    gpus_per_replica = plan.world_size // plan.parallelism.data
    nodes = -(-gpus_per_replica // plan.cluster.gpus_per_node)
    num_sizes = 0
    for _ in range(_MAX_NODE_DOUBLINGS):
        if nodes > max_nodes or num_sizes == 2:
            return
        changes = {
            "cluster.nodes": nodes,
            "cluster.gpus_per_node": plan.cluster.gpus_per_node,
        }
        whole = _make_probe(plan, changes, SAME_JOB, plan.num_microbatches)
        short = _make_probe(plan, changes, _FEW_MICRO_BATCHES)
        yield from filter(None, (whole, short))
        nodes = 2 * nodes
        if whole or short:
            num_sizes += 1


def _iter_stress_tests(plan: ResolvedPlan, max_nodes: int) -> Iterator[Probe]:
    """Yield plain data-parallel variants in which one component takes most of the time."""
    one_node: _Changes = {"cluster.nodes": 1}
    one_node |= {f"parallelism.{key}": None for key in _UNSHARDED_KEYS}
    if plan.training.offload:
        one_node["training.offload"] = False
    one_gpu = one_node | {"cluster.gpus_per_node": 1}
    has_tokens = plan.built_model.attention != "none"

    def sized(length: int, micro: int = 1) -> _Changes:
        if has_tokens:
            return {"batch.micro": micro, "model.sequence_length": length}
        return {"batch.micro": micro}

    large = sized(_MEDIUM_SEQUENCE, _LARGE_MICRO_BATCH)
    # A test consists of its changes to the plan, its purpose and its number of micro-batches.
    tests = [
        (one_gpu | large, "large kernels and no communication", 4),
        (one_node | sized(_MEDIUM_SEQUENCE), "little work exposes the links within a node", 1),
    ]
    clusters = [one_gpu, one_node]
    if max_nodes > 1:
        two_nodes = one_node | {"cluster.nodes": 2}
        clusters.append(two_nodes)
        tests.append((two_nodes | sized(_MEDIUM_SEQUENCE), "little work exposes the network", 1))
    # On more GPUs, the links add a time of their own to that of the stressed kernels.
    lengths = _LENGTHS if has_tokens else _LENGTHS[:1]
    for cluster, (length, purpose) in product(clusters, lengths):
        tests += [(cluster | sized(length), purpose, count) for count in (1, 8)]
    if has_tokens:
        unfused = large | {"model.attention": "materialized", "batch.micro": 4}
        tests.append((one_gpu | unfused, "unfused attention exposes memory-bound kernels", 4))
        if plan.cluster.gpus_per_node > 1:
            tensor = {"parallelism.tensor": plan.cluster.gpus_per_node, "batch.micro": 8}
            tests.append((one_node | large | tensor, "TP exposes the links within a node", 2))
    if plan.training.offloads:
        offloaded = one_node | {"training.offload": plan.training.offload}
        copies = one_gpu | large | {"training.offload_activations": True}
        tests.append((offloaded | sized(_SHORT_SEQUENCE), "little work exposes offloading", 1))
        tests.append((copies, "offloaded activations expose PCIe", 2))

    # Each test runs at the greatest depth that fits in memory.
    for changes, purpose, num_microbatches in tests:
        probes = (
            _make_probe(plan, changes | depth, purpose, num_microbatches) for depth in _DEPTHS
        )
        if probe := next(filter(None, probes), None):
            yield probe


def _make_probe(
    plan: ResolvedPlan, changes: _Changes, purpose: str, num_microbatches: int | None = None
) -> Probe | None:
    """Return a variant, by default with one micro-batch per stage; None if it cannot run."""
    # Only keys that differ are listed, so that the user has few to type.
    changes = (
        automatic_values(plan) | _get_written_choices(plan) | changes | {"parallelism.data": None}
    )
    changes |= {"cluster.sites": None, "parallelism.site_axis": None}  # a probe runs at one site
    changes = {key: value for key, value in changes.items() if _differs(plan, key, value)}
    changes = list_fixed_sizes(plan.source) | changes
    for key in list_written_defaults(plan.source.replace()):  # a stored run states them all
        if key in changes and changes[key] is None:
            del changes[key]
    try:
        num_gpus = changes.get("cluster.gpus_per_node", plan.cluster.gpus_per_node)
        parallelism = plan.parallelism
        degrees = {
            name: changes.get(f"parallelism.{name}", getattr(parallelism, name)) or 1
            for name in ("tensor", "context", "pipeline")
        }
        replica_size = degrees["tensor"] * degrees["context"] * degrees["pipeline"]
        num_nodes = changes.get("cluster.nodes", plan.cluster.nodes)
        num_replicas = max(num_nodes * num_gpus // replica_size, 1)
        batch = changes.get("batch.micro", plan.batch.micro) * num_replicas
        changes["batch.global"] = batch * (num_microbatches or degrees["pipeline"])
        variant = Variant(Variant(changes).overrides(plan.source), purpose)
        changed_plan = resolve_plan(variant.apply(plan.source))  # as the user's command will
        job = partition_plan(changed_plan)
    except RehearsalError:
        return None
    fits = fit_verdict(find_step_peak(job).breakdown, job.cluster.device.memory) != "no"
    return Probe(variant, changed_plan) if fits else None


def _get_written_choices(plan: ResolvedPlan) -> _Changes:
    """Return the settings that a stored run states, although the user's file may not."""
    return {key: attrgetter(key)(plan) for key in _CHOICE_KEYS if plan.source.is_written(key)}


def _differs(plan: ResolvedPlan, key: str, value: object) -> bool:
    """Return whether a change must be stated. The size and the choices always are."""
    is_written = plan.source.is_written(key)
    if value is None:
        return is_written
    is_always_stated = key in {*CLUSTER_SIZE_KEYS, *_CHOICE_KEYS}
    return is_always_stated or not is_written or attrgetter(key)(plan) != value
