"""Suggest the settings that an edit in the panel of `explore` needs to be valid and meaningful.

A plan's own defaults would mislead here: DiLoCo would synchronize in every step, between workers of
one GPU each.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import gcd
from typing import Any

from rehearsal.simulator.analyses.exploring.controls import SCHEME_KEY, find_run_length
from rehearsal.simulator.planning.network.sites import count_replicas_per_site
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    SchemeSpec,
    get_scheme_spec,
)


def suggest_settings(plan: Plan, edits: Mapping[str, Any]) -> dict[str, Any]:
    """Return values by dotted key, for a new scheme or price.

    `plan` has the other edits, such as the number of nodes.
    """
    settings: dict[str, Any] = {}
    if scheme := edits.get(SCHEME_KEY):
        settings |= _suggest_for_scheme(plan, get_scheme_spec(scheme))
    if any(key.startswith("run.") and value is not None for key, value in edits.items()):
        name, length = find_run_length(plan)
        settings[f"run.{name}"] = length
    return settings


def _suggest_for_scheme(plan: Plan, spec: SchemeSpec) -> dict[str, Any]:
    settings = {f"synchronization.{name}": value for name, value in spec.typical_settings.items()}
    if "workers" in spec.keys and (num_workers := _count_workers(plan)) > 1:
        settings["synchronization.workers"] = num_workers
    if spec.pushes_in_step and plan.parallelism.zero:
        settings["parallelism.zero"] = 0  # the servers hold the optimizer state
    return settings


def _count_workers(plan: Plan) -> int:
    """Return the most workers that consist of whole sites or nodes, and of whole process groups."""
    parallelism = plan.parallelism
    num_replicas = parallelism.data * parallelism.context
    group_sizes = [parallelism.ep_replicas, count_replicas_per_site(plan) or 1]
    if plan.is_written("parallelism.shard"):
        group_sizes.append(parallelism.shard)
    num_groups = (num_replicas // size for size in group_sizes)
    return gcd(plan.cluster.nodes, parallelism.data, *num_groups)
