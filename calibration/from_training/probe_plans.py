"""Small variants of a job that are cheap to run, and that each stress another component."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, product
from operator import attrgetter
from typing import Any, NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import (
    CLUSTER_SIZE_KEYS,
    Variant,
    list_fixed_sizes,
    list_scaled_dimensions,
    list_written_defaults,
)
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.launch_failures import list_kernel_failures
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan

_MAX_NODE_DOUBLINGS = 6  # in search of a size that fits in memory
_LENGTHS = (256, 1024, 2048, 4096, 8192, 16384, 32768)
_MEDIUM_LENGTH = 4096
_BATCH_FACTOR = 4  # between the batches of neighbouring probes
_MAX_MICRO_BATCH_SIZE = 256
_MAX_MICRO_BATCHES = 16  # per step; more make the search slow
_UNSHARDED_KEYS = (
    *("tensor", "context", "expert", "sequence", "async_tensor", "shard"),
    *("pipeline", "virtual_stages", "schedule"),
)
_CHOICE_KEYS = ("batch.micro", "parallelism.zero", "parallelism.shard", "parallelism.recompute")

_Changes = dict[str, Any]
_DEPTHS: tuple[_Changes, ...] = ({}, {"model.layers": 4}, {"model.layers": 2})  # until one fits


class Layout(NamedTuple):
    """The GPUs of a probe, and how it uses them.

    Fields:
        nodes: None keeps the job's nodes.
        tensor: The TP size of a probe that is otherwise data-parallel. None keeps the job's layout.
    """

    nodes: int | None
    gpus_per_node: int
    tensor: int | None = None


class ProbeDesign(NamedTuple):
    """The settings that shift a probe's time between kernel classes, the host and the links.

    Fields:
        accumulation: The micro-batches per pipeline stage. None keeps the job's batch per GPU.
        length, micro: None keeps the job's sequence length or micro-batch size.
        is_unfused: Whether attention is materialized, which stresses memory-bound kernels.
    """

    layout: Layout
    accumulation: int | None = 1
    length: int | None = None
    micro: int | None = None
    is_unfused: bool = False


class Probe(NamedTuple):
    """A design, its changes of a job's plan, and the changed plan."""

    design: ProbeDesign
    changes: _Changes
    plan: ResolvedPlan


def vary_plan(plan: ResolvedPlan, overrides: Mapping[str, Any]) -> ResolvedPlan:
    """Return a variant with the same micro-batch size and other automatic defaults."""
    variant = Variant(overrides, is_correction=True)
    if plan.source.rollout:  # a written micro-batch size would count samples, not sequences
        return resolve_plan(variant.apply(plan.source))
    # Not resolved again: new choices would make it another job than the measured one.
    return freeze_plan(plan.source.replace(automatic_values(plan) | variant.overrides(plan.source)))


def list_layouts(plan: ResolvedPlan, max_nodes: int) -> list[Layout]:
    """Return the job's own layout at its two smallest sizes and at its own, then plainer ones."""
    gpus_per_node = plan.cluster.gpus_per_node
    if plan.cluster.has_unequal_nodes:  # no node can stand for another
        return [Layout(None, gpus_per_node)]
    gpus_per_replica = plan.world_size // plan.parallelism.data
    fewest = -(-gpus_per_replica // gpus_per_node)
    sizes = [fewest * 2**doublings for doublings in range(_MAX_NODE_DOUBLINGS)]
    own = (Layout(nodes, gpus_per_node) for nodes in sizes if nodes <= max_nodes)
    layouts = list(islice((each for each in own if make_probe(plan, ProbeDesign(each))), 2))
    is_listed = any(each.nodes == plan.cluster.nodes for each in layouts)
    if plan.cluster.nodes <= max_nodes and (count_sites(plan.cluster) > 1 or not is_listed):
        layouts.append(Layout(None, gpus_per_node))
    tensor_sizes = (1, gpus_per_node) if _has_tokens(plan) else (1,)
    for tensor, nodes in product(tensor_sizes, (2, 1)):
        if nodes <= max_nodes:
            layouts.append(Layout(nodes, gpus_per_node, tensor))
    return list(dict.fromkeys([*layouts, Layout(1, 1, 1)]))


def iter_first_designs(plan: ResolvedPlan, layouts: Sequence[Layout]) -> Iterator[ProbeDesign]:
    """Yield designs that differ widely, first those that change the job least."""
    if not _has_tokens(plan):
        yield from map(ProbeDesign, layouts)
        return
    yield from (ProbeDesign(layout) for layout in layouts if layout.tensor is None)
    for layout in layouts:
        yield ProbeDesign(layout, length=_MEDIUM_LENGTH, micro=1)
        yield ProbeDesign(layout, _BATCH_FACTOR, _MEDIUM_LENGTH, micro=1, is_unfused=True)
        yield ProbeDesign(layout, _BATCH_FACTOR, _LENGTHS[-1], micro=1)


def iter_lighter_designs(plan: ResolvedPlan, layout: Layout) -> Iterator[ProbeDesign]:
    """Yield the job's own batch per GPU, and then ever less work to hide communication behind."""
    yield ProbeDesign(layout, accumulation=None)
    yield ProbeDesign(layout)
    yield ProbeDesign(layout, micro=1)
    if _has_tokens(plan):
        yield ProbeDesign(layout, length=_LENGTHS[1], micro=1)


def iter_neighbours(probe: Probe, layouts: Sequence[Layout]) -> Iterator[ProbeDesign]:
    """Yield the designs that differ from a probe's in one setting."""
    design, _, plan = probe
    max_accumulation = max(_MAX_MICRO_BATCHES // plan.parallelism.pipeline, 1)
    for accumulation in _list_steps(design.accumulation or 1, max_accumulation):
        yield design._replace(accumulation=accumulation)
    for micro in _list_steps(plan.batch.micro, _MAX_MICRO_BATCH_SIZE):
        yield design._replace(micro=micro)
    if _has_tokens(plan):
        length = plan.built_model.tokens_per_sample
        shorter = [each for each in _LENGTHS if each < length]
        longer = [each for each in _LENGTHS if each > length]
        yield from (design._replace(length=each) for each in (*shorter[-2:], *longer[:2]))
        yield design._replace(is_unfused=not design.is_unfused)
    yield from (design._replace(layout=layout) for layout in layouts)


def _list_steps(value: int, limit: int) -> list[int]:
    return [max(value // _BATCH_FACTOR, 1), min(value * _BATCH_FACTOR, limit)]


def _has_tokens(plan: ResolvedPlan) -> bool:
    return plan.built_model.attention != "none"


def make_probe(plan: ResolvedPlan, design: ProbeDesign) -> Probe | None:
    """Return a variant of a job at the greatest depth that fits; None if it cannot run."""
    nodes, gpus_per_node, tensor = design.layout
    settings = {
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": None if gpus_per_node == plan.cluster.node_size else gpus_per_node,
        "batch.micro": design.micro,
        "model.sequence_length": design.length,
        "model.attention": "materialized" if design.is_unfused else None,
    }
    changes: _Changes = {key: value for key, value in settings.items() if value is not None}
    if tensor is None:  # a pipeline needs its layers
        return _build_probe(plan, design, changes)
    changes |= {f"parallelism.{key}": None for key in _UNSHARDED_KEYS}
    if tensor > 1:
        changes["parallelism.tensor"] = tensor
    probes = (_build_probe(plan, design, changes | depth) for depth in _DEPTHS)
    return next(filter(None, probes), None)


def _build_probe(plan: ResolvedPlan, design: ProbeDesign, changes: _Changes) -> Probe | None:
    # Only keys that differ are listed, so that the user has few to type.
    changes = (
        automatic_values(plan) | _get_written_choices(plan) | changes | {"parallelism.data": None}
    )
    if design.layout.nodes:  # a smaller probe runs at one site
        changes |= {"cluster.sites": None, "parallelism.site_axis": None}
    changes = {key: value for key, value in changes.items() if _differs(plan, key, value)}
    changes = list_fixed_sizes(plan.source) | changes
    if "model.layers" in changes:
        changes = list_scaled_dimensions(plan.source) | changes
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
        num_microbatches = plan.num_microbatches
        if design.accumulation:
            num_microbatches = design.accumulation * degrees["pipeline"]
        changes["batch.global"] = batch * num_microbatches
        changes = Variant(changes).overrides(plan.source)
        changed_plan = resolve_plan(plan.source.replace(changes))  # as the user's command will
        if _find_unsupported(changed_plan) - _find_unsupported(plan):
            return None
        job = partition_plan(changed_plan)
    except RehearsalError:
        return None
    fits = fit_verdict(find_step_peak(job).breakdown, job.cluster.device.memory) != "no"
    return Probe(design, changes, changed_plan) if fits else None


def _find_unsupported(plan: ResolvedPlan) -> set[str]:
    """Return what a plan's software lacks. A job that ran with one of these has its own code."""
    # Stricter than the verdict, which allows what the user could add to the library.
    issues = [*check_library_support(plan.source), *list_kernel_failures(plan)]
    return {issue.problem for issue in issues}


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
