"""How a real run executes the all-reduce that its prediction has.

It is the library's own choice, an algorithm that NCCL_ALGO selects, or send and receive calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    LIBRARY_ALGORITHM,
    NCCL_ALL_REDUCES,
    UNNAMED_ALGORITHMS,
    is_gradient_all_reduce,
)
from rehearsal.simulator.engines.routing.message_layout import MessageLayout, list_switch_layouts
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.network.sites import locate_sites, one_site
from rehearsal.simulator.planning.network.unseen_links import has_several_sites, has_unseen_links
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import count_messages
from rehearsal.simulator.prediction.step.job import Job


def select_nccl_all_reduce(plan: Plan) -> str:
    """Return the plan's algorithm if NCCL_ALGO makes NCCL run it as predicted; else nothing.

    The variable applies to every communicator, so no other large all-reduce may exist, such as that
    of TP or within a worker. NCCL also joins the nodes in rank order, whatever their cables.
    """
    sync = plan.synchronization
    parallelism = plan.parallelism
    if sync.algorithm not in NCCL_ALL_REDUCES:
        return ""
    has_tp_all_reduces = parallelism.tensor > 1 and not parallelism.sequence
    has_replicas_in_worker = (sync.workers or parallelism.data) < parallelism.num_replicas
    if has_tp_all_reduces or (sync.spec.has_independent_workers and has_replicas_in_worker):
        return ""
    has_own_order = isinstance(sync.ring_order, tuple) or sync.bandwidth
    return "" if has_own_order or has_unseen_links(plan.cluster) else sync.algorithm


def select_python_sends(
    layouts: Iterable[MessageLayout], plan: ResolvedPlan, device: str
) -> tuple[MessageLayout, ...]:
    """Leave out the collectives that a GPU run leaves to NCCL."""
    sync = plan.synchronization
    if device == "cpu":
        return tuple(layouts)
    if select_nccl_all_reduce(plan.source):
        return ()
    is_prescribed = sync.algorithm not in UNNAMED_ALGORITHMS or isinstance(sync.ring_order, tuple)
    if is_prescribed or (sync.bandwidth and sync.groups):
        return tuple(layouts)
    algorithm = resolve_algorithm(plan)
    if algorithm == LIBRARY_ALGORITHM:
        return ()
    # The library's fastest algorithm differs from its own choice only across sites.
    can_differ = has_unseen_links if algorithm == FASTEST_ALGORITHM else has_several_sites
    if can_differ(one_site(plan.cluster)):
        return tuple(layouts)
    sites = locate_sites(plan)
    return tuple(e for e in layouts if sites and len({*map(sites.site_of, e.groups[0])}) > 1)


def iter_all_reduce_specs(job: Job) -> Iterator[MessageLayout]:
    """Yield the algorithm and rank order of each gradient all-reduce that the prediction fixes.

    It fixes all of them on a network topology, and elsewhere those with a named algorithm. A ring
    that is split over several NICs is left to the backend.
    """
    if job.routed is None:
        messages = count_messages(job.workload, job.cost_model.dims)
        all_reduces = filter(is_gradient_all_reduce, messages)
        for message in dict.fromkeys(replace(each, name="") for each in all_reduces):
            yield from list_switch_layouts(job.cost_model, message)
        return
    builder = job.routed.builder
    for routed_message in job.routed.messages.values():
        if is_gradient_all_reduce(routed_message.message):
            message_layout = builder.message_layout(routed_message)
            group_layouts = message_layout.split_groups() if message_layout else ()
            yield from (layout for layout in group_layouts if layout.has_disjoint_groups)
