"""What differs between the rows of a comparison, although their labels do not say so."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.key_words import name_key
from rehearsal.simulator.output.reporting.plan_names import list_differing_keys
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.network.nic_counts import (
    NicCount,
    count_node_nics,
    format_count_range,
)
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import SIZE_NAMES
from rehearsal.simulator.planning.variants import COUNT_KEYS

_MODEL_KEYS = frozenset({"model.name", "model.family", "model.file"})


def compare_nic_counts(rows: Iterable[tuple[str, ClusterSection]]) -> Finding | None:
    """Give the NICs of a node in each named cluster, if their nodes differ in their cables.

    Several clusters may have one name, such as all sizes of a topology.
    """
    by_name: dict[str, list[NicCount]] = {}
    for name, cluster in rows:
        if nics := count_node_nics(cluster):
            by_name.setdefault(name, []).append(nics)
    cables = {
        (min(nics.fewest_cables for nics in counts), max(nics.most_cables for nics in counts))
        for counts in by_name.values()
    }
    if len(cables) < 2:
        return None
    phrases = []
    for name, counts in by_name.items():
        fewest = min(nics.fewest for nics in counts)
        most = max(nics.most for nics in counts)
        noun = " NIC" if most == 1 else " NICs"
        phrases.append(f"{format_count_range(fewest, most)}{noun} with {name}")
    text = f"each cable has its own NICs, so a node has {join_names(phrases, 'and')}"
    remedy = "a switch gets as many if `nics_per_node` says so"
    return Finding("assumed", text, key=NICS_KEY, details=(remedy,))


def compare_plans(plans: Sequence[PlanFile], swept_keys: Iterable[str]) -> Finding | None:
    """Name the keys in which the plans of one table differ, unless the sweep sets them."""
    if len(plans) < 2:
        return None
    replaced = {*swept_keys}
    if not replaced.isdisjoint(COUNT_KEYS):
        replaced.update(COUNT_KEYS)
    if KIND_KEY in replaced:
        replaced.update(f"{KIND_KEY}.{name}" for name in (*SIZE_NAMES, "zero"))
    keys = [key for key in list_differing_keys(plans) if key not in replaced]
    if not _MODEL_KEYS.isdisjoint(keys):  # the dimensions of other models are no news
        keys = ["model.name", *(key for key in keys if not key.startswith("model."))]
    names = dict.fromkeys(map(name_key, keys))
    return Finding("note", f"the plans differ in {join_names(names, 'and')}") if names else None
