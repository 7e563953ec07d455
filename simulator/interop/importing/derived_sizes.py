"""Turn `--set gpus=16`, sizes of "all" and kinds of parallelism into the numbers of an import.

Readers compute with the node count and the parallel sizes, for example to derive the global batch.
So the job is read once without these overrides, which shows its node size and its other sizes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.cluster_inference import DEFAULT_GPUS_PER_NODE
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.planning.all_size import check_all_size, with_all_size
from rehearsal.simulator.planning.parallelism_kinds import is_kind
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.cluster import check_gpu_count
from rehearsal.simulator.planning.sections.parallelism import SIZE_NAMES, ParallelismSection
from rehearsal.simulator.planning.text.bare_key_names import resolve_gpus
from rehearsal.simulator.planning.text.overrides import (
    Override,
    apply_overrides,
    attribute_to_overrides,
)
from rehearsal.simulator.planning.text.parser import parse_sections
from rehearsal.simulator.planning.variants import GPUS_KEY

_SIZE_KEYS = tuple(f"parallelism.{name}" for name in SIZE_NAMES)
# The job's other tables may be incomplete, and its layout need not suit the new sizes yet.
_SIZES_ONLY = Plan.kind._replace(required_tables=("cluster",), check_sections=lambda _: [])


def write_out_sizes(
    overrides: list[Override], read: Callable[[Mapping[str, Any]], PlanBuilder]
) -> dict[str, Any]:
    """Return the values of some overrides by dotted key, with a number for each size.

    Args:
        read: Reads the job with some changes.

    Raises:
        PlanError: The sizes fill no whole nodes, or do not divide the GPUs.
    """
    changes = {each.key: each.value for each in overrides if not _is_derived(each)}
    if not any(map(_is_derived, overrides)):
        return changes
    first = read(changes)
    tables = first.to_mapping()
    overrides = resolve_gpus(overrides, is_rl="rollout" in tables)
    changes = {each.key: each.value for each in overrides if not _is_derived(each)}
    derived = [*filter(_is_derived, overrides)]
    if not derived:
        return changes

    cluster = tables.setdefault("cluster", {})
    if any(each.key == GPUS_KEY for each in derived):
        if first.is_guess("cluster.gpus_per_node"):  # that guess was made for another size
            cluster["gpus_per_node"] = DEFAULT_GPUS_PER_NODE
        derived += (each for each in overrides if each.key == "cluster.nodes")
    if any(is_kind(each.key, each.value) for each in derived):  # the user's keys refine it
        layout = (each for each in overrides if each.key.startswith("parallelism."))
        derived += [each for each in layout if each not in derived]
    changed, issues = apply_overrides(tables, derived)
    sections = {}
    if not issues:
        sections = _parse_sizes(tables, derived)
        issues = [*check_gpu_count(sections["cluster"])]
    parallelism = sections.get("parallelism", ParallelismSection())
    if not issues and parallelism.written_sizes:
        issues = [*check_all_size(parallelism, sections["cluster"], None)]
    if issues:
        raise PlanError(attribute_to_overrides(derived, issues), "the request")

    if sections["cluster"].gpus is not None:
        changes["cluster.nodes"] = sections["cluster"].nodes
        changes["cluster.gpus_per_node"] = sections["cluster"].gpus_per_node
    before = tables.get("parallelism", {})
    after = changed.get("parallelism", {})
    for name in {**before, **after}:
        if name in parallelism.written_sizes:
            changes[f"parallelism.{name}"] = getattr(parallelism, name)
        elif name in SIZE_NAMES and name not in after and name != "data":
            changes[f"parallelism.{name}"] = 1  # a reader would fill in the job's own size again
        elif after.get(name) != before.get(name):
            changes[f"parallelism.{name}"] = after.get(name)
    return changes


def _is_derived(override: Override) -> bool:
    if override.key in _SIZE_KEYS:
        return isinstance(override.value, str) and not override.value.isdecimal()
    return override.key == GPUS_KEY or is_kind(override.key, override.value)


def _parse_sizes(tables: Mapping[str, Any], overrides: list[Override]) -> dict[str, Any]:
    names = ("model", "cluster", "parallelism", "rollout")
    sized = {name: tables[name] for name in names if name in tables}
    return dict(with_all_size(parse_sections(sized, overrides, _SIZES_ONLY)))
