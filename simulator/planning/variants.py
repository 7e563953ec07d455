"""Variants of a plan: changes, and the overrides that must go with them.

Assumptions, OOM remedies, sliders, `explore`, sweeps, searches and suggested calibration runs all
ask what would happen with other settings. `find_dependent_overrides` decides for all of them what
else changes with a key. `--set` and `Plan.replace` change nothing else, so whoever proposes a
variant prints all of its overrides.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple, get_args

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY, get_written_value
from rehearsal.simulator.planning.libraries.plan_defaults import library_defaults
from rehearsal.simulator.planning.model_setup.model_builder import find_scaled_dimensions
from rehearsal.simulator.planning.network.topology_defaults import TOPOLOGY_KEYS
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.rules.network import get_family_parameters
from rehearsal.simulator.planning.rules.sharding import overrides_for_zero_stage
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.network_value_types import Topology
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph
from rehearsal.simulator.planning.sections.parallelism import ALL
from rehearsal.simulator.planning.sections.reference_device import describes_site
from rehearsal.simulator.planning.sections.short_keys import ARGUMENTS_KEY, parse_indexed_key
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    SCHEME_KEYS,
    SCHEME_SPECS,
    get_scheme_spec,
)
from rehearsal.simulator.planning.text.overrides import apply_overrides, overrides_from_mapping
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError

DP_SIZE_KEY = "parallelism.data"
_DEVICE_KEY = "cluster.device"
_PROFILE_KEY = "cluster.profile"
BATCH_KEY = "batch.global"
MODEL_SIZE_KEY = "model.parameters"
_SCHEME_KEY = "synchronization.scheme"
_BANDWIDTH_KEY = "cluster.network.bandwidth"
GPUS_KEY = "cluster.gpus"
GROUPS_KEY = "cluster.groups"
COUNT_KEYS = (GPUS_KEY, "cluster.nodes")
"""The two ways to give the size of a job. An override of one replaces the other."""
CLUSTER_SIZE_KEYS = frozenset(
    {GPUS_KEY, "cluster.nodes", "cluster.gpus_per_node", "cluster.sites.nodes"}
)
"""Keys that change the number of devices; `is_size_key` adds the nodes of each group."""
_DP_DECIDING_KEYS = CLUSTER_SIZE_KEYS | {
    *("parallelism.tensor", "parallelism.pipeline", "parallelism.context", "rollout.gpus")
}

_ARCHITECTURE_KEYS = tuple(
    f"model.{name}"
    for name in (
        *("family", "file", "layers", "hidden", "heads", "kv_heads", "head_dim", "feed_forward"),
        *("decoder_length", "vocabulary", "tied_embeddings", "experts", "top_k", "node_limit"),
        *("expert_feed_forward", "shared_experts", "dense_layers", "q_lora_rank", "kv_lora_rank"),
        *("qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim", "mtp_layers", "widths", "thinning"),
    )
)
_NIC_DECIDING_KEYS = {
    "device": True,
    "profile": True,
    "network": {"link", "bandwidth", "bus_bandwidth"},
}
_MEASUREMENTS = ("stage_times", "device_step")
OBSOLETE_KEYS: Mapping[str, tuple[str, ...]] = {
    "model.name": (*_ARCHITECTURE_KEYS, *_MEASUREMENTS),
    MODEL_SIZE_KEY: _MEASUREMENTS,
    "model.sequence_length": _MEASUREMENTS,
    "training.precision": _MEASUREMENTS,
    "batch.micro": ("stage_times",),
    _DEVICE_KEY: (
        *(_PROFILE_KEY, "cluster.fabric", "cluster.topology_file", "run.price", "run.power"),
        *_MEASUREMENTS,
    ),
    LINK_KEY: (_BANDWIDTH_KEY, "cluster.network.latency"),
    "run.price": ("run.prices",),
    KIND_KEY: ("stage_times",),
    **{
        f"parallelism.{name}": ("stage_times",)
        for name in ("tensor", "pipeline", "context", "expert", "recompute")
    },
}
"""By key, the keys that would stay valid if it changed, but that describe its old value."""


def is_group_size_key(key: str) -> bool:
    """Return whether a dotted key is the node count of a group, as `cluster.groups[1].nodes` is."""
    return key.startswith(GROUPS_KEY) and key.endswith("].nodes")


def is_size_key(key: str) -> bool:
    """Return whether a dotted key changes the number of devices."""
    if "[" in key:
        return is_group_size_key(key)
    return key in CLUSTER_SIZE_KEYS


def select_size_keys(keys: Iterable[str]) -> set[str]:
    """Return those of some dotted keys that change the number of devices."""
    return {key for key in keys if is_size_key(key)}


def decides_dp_size(key: str) -> bool:
    """Return whether a dotted key changes the DP size, if that takes the remaining GPUs."""
    return key in _DP_DECIDING_KEYS or key == GROUPS_KEY or is_group_size_key(key)


class Variant(NamedTuple):
    """A labelled change of a plan.

    Fields:
        changes: New values by dotted key, as a user would set them. None unsets a key.
        label: What a report calls the change.
        is_correction: Whether the job may have had the new values all along. The plan's prices and
            measurements then describe them, and stay.
    """

    changes: Mapping[str, Any]
    label: str = ""
    is_correction: bool = False

    @property
    def key(self) -> frozenset[tuple[str, Any]]:
        """A dictionary key that is equal for variants with the same changes."""
        return frozenset(self.changes.items())

    def overrides(self, plan: PlanFile) -> dict[str, Any]:
        """Return the changes, followed by the overrides that must go with them in `plan`."""
        overrides = dict(self.changes)
        by_cause = find_dependent_overrides(plan, self.changes, is_correction=self.is_correction)
        for dependents in by_cause.values():
            overrides |= dependents
        return overrides

    def apply(self, plan: Plan) -> Plan:
        """Return the changed plan. Its automatic defaults are not yet chosen.

        Raises:
            PlanError: The changed plan is invalid.
        """
        return plan.replace(self.overrides(plan))


def find_dependent_overrides(
    plan: PlanFile, changes: Mapping[str, Any], *, is_correction: bool = False
) -> dict[str, dict[str, Any]]:
    """Return what else changes in a plan with each changed key; None unsets a key.

    A changed key is itself unset only if the new scheme or topology does not have it. The new
    values need not be valid. `is_correction` is as in `Variant`.
    """
    tables = dict(plan)
    by_cause = {}
    for key, value in changes.items():
        stale = [DP_SIZE_KEY] if decides_dp_size(key) and derives_dp_size(plan, changes) else []
        if key == "rollout.gpus" and value == 0:  # colocated generation has no staleness
            stale.append("rollout.max_staleness")
        if key in OBSOLETE_KEYS and not is_correction and _is_new_value(plan, key, value):
            stale += OBSOLETE_KEYS[key]
        if _PROFILE_KEY in stale and describes_site(tables["cluster"].profile):
            stale.remove(_PROFILE_KEY)
        dependents: dict[str, Any] = {
            other: None for other in stale if get_written_value(tables, other) is not None
        }
        if "cluster.topology_file" in dependents:  # the file also gave the size of a node
            dependents["cluster.gpus_per_node"] = tables["cluster"].node_size
        if key == "parallelism.zero" and type(value) is int and isinstance(plan, Plan):
            dependents |= overrides_for_zero_stage(plan.parallelism, value)
        if key == _DEVICE_KEY and tables["cluster"].groups and tables.get("run"):
            dependents |= _keep_group_price(tables["cluster"], value)
        if key.endswith("].device") and not is_correction:
            dependents |= _drop_group_price(tables["cluster"], key, value)
        if key == _BANDWIDTH_KEY:
            dependents |= find_kept_nics(plan, changes)
        # The caller's own changes win, except of keys that the new scheme or topology lacks.
        by_cause[key] = {other: new for other, new in dependents.items() if other not in changes}
        by_cause[key] |= {
            other: None
            for other in list_foreign_keys(key, value)
            if other in changes or get_written_value(tables, other) is not None
        }
        if key == _SCHEME_KEY and isinstance(plan, Plan):
            by_cause[key] |= dict.fromkeys(_list_foreign_arguments(plan, changes))
    return by_cause


def _keep_group_price(cluster: ClusterSection, device: Any) -> dict[str, Any]:
    """Return the overrides that keep the price of a group whose GPU type replaces all groups."""
    name = catalogue.resolve_device_name(str(device))
    for group in cluster.groups:
        if group.price is not None and catalogue.resolve_device_name(group.device) == name:
            return {"run.price": group.price}
    return {}


def _drop_group_price(cluster: ClusterSection, key: str, device: Any) -> dict[str, None]:
    """Return the override that unsets a group's price, if `key` gives it another GPU type."""
    indexed = parse_indexed_key(key)
    if indexed is None or indexed.array != GROUPS_KEY:
        return {}
    group = dict(enumerate(cluster.groups)).get(indexed.position)
    if group is None or group.price is None:
        return {}
    if catalogue.resolve_device_name(str(device)) == catalogue.resolve_device_name(group.device):
        return {}
    return {indexed._replace(name="price").dotted: None}


def derives_dp_size(plan: PlanFile, changes: Mapping[str, Any]) -> bool:
    """Return whether DP takes the remaining GPUs of a changed plan, since no size is "all"."""
    written = plan.parallelism.written_sizes if isinstance(plan, Plan) else {}
    for name in ("tensor", "pipeline", "context"):
        if changes.get(f"parallelism.{name}", written.get(name)) == ALL:
            return False
    return True


def list_fixed_sizes(plan: Plan) -> dict[str, Any]:
    """Return the overrides that write out the sizes which `cluster.gpus` and "all" stand for.

    A part of the job, or a smaller copy of it, needs them so that its sizes do not follow its GPUs.
    """
    parallelism = plan.parallelism
    cluster = plan.cluster
    sizes = {
        f"parallelism.{name}": getattr(parallelism, name) for name in parallelism.written_sizes
    }
    if cluster.gpus is not None:
        sizes[GPUS_KEY] = None
        sizes["cluster.nodes"] = cluster.nodes
    if cluster.is_partial_node:
        sizes["cluster.gpus_per_node"] = cluster.gpus_per_node
        if cluster.topology_file:  # it describes a larger node
            sizes |= {"cluster.topology_file": None, "cluster.fabric": cluster.fabric}
    return sizes


def list_scaled_dimensions(plan: Plan) -> dict[str, Any]:
    """Return the overrides that write out the dimensions which `model.parameters` stands for.

    A smaller copy of the model needs them, or it would be scaled back to its size.
    """
    if plan.model.parameters is None:
        return {}
    dimensions = find_scaled_dimensions(plan.model)
    return {MODEL_SIZE_KEY: None} | {f"model.{name}": value for name, value in dimensions.items()}


def with_fixed_sizes(plan: Plan) -> Plan:
    """Return the same job with its sizes as numbers, for other programs and for stored files."""
    if plan.cluster.is_partial_node and plan.cluster.topology_file:  # no number can say that
        return plan
    sizes = list_fixed_sizes(plan)
    return plan.replace(sizes) if sizes else plan


def without_library(plan: Plan) -> Plan:
    """Return a plan that names no library or tool, and states the values that they gave it."""
    values = {key: attrgetter(key)(plan) for key in library_defaults(dict(plan))}
    return plan.replace({**values, "training.library": None, "training.tool": None})


def find_kept_nics(plan: PlanFile, changes: Mapping[str, Any]) -> dict[str, int]:
    """Return the override that keeps the default number of NICs while their bandwidth changes.

    That default depends on the bandwidth, and would jump along a curve. The kept number is the one
    that the plan has with its other changes.
    """
    if changes.get(_BANDWIDTH_KEY) is None or NICS_KEY in changes:
        return {}
    cluster = dict(plan)["cluster"]
    if cluster.topology_file or get_written_value(dict(plan), NICS_KEY) is not None:
        return {}
    gpus_per_node = changes.get("cluster.gpus_per_node", cluster.node_size)
    if not isinstance(gpus_per_node, int) or gpus_per_node < 2:
        return {}
    # The whole plan may be invalid without further overrides, such as those of weak scaling.
    others = {k: v for k, v in changes.items() if k in {_DEVICE_KEY, _PROFILE_KEY, LINK_KEY}}
    others = Variant(others).overrides(plan)
    written = cluster.model_dump(exclude_unset=True, exclude_none=True, include=_NIC_DECIDING_KEYS)
    node = {**written, "device": cluster.device, "nodes": 2, "gpus_per_node": gpus_per_node}
    if cluster.groups and _DEVICE_KEY not in changes:
        node |= {"device": cluster.first_device, "groups": cluster.groups}
    elif _DEVICE_KEY not in changes:
        node["stragglers"] = cluster.stragglers
    node.setdefault("network", {})
    tables, _ = apply_overrides({"cluster": node}, overrides_from_mapping(others))
    try:
        network = type(cluster).model_validate(tables["cluster"]).network
    except ValueError:  # the changed plan reports it
        return {}
    return {NICS_KEY: network.nics_per_node} if network else {}


def _list_foreign_arguments(plan: Plan, changes: Mapping[str, Any]) -> list[str]:
    """Return the function arguments in a plan or its changes that the new scheme does not have."""
    written = [f"{ARGUMENTS_KEY}.{name}" for name, _ in plan.synchronization.arguments or ()]
    own_names = getattr(changes[_SCHEME_KEY], "parameters", ())
    parts = {key: key.rpartition(".") for key in (*written, *changes)}
    return [
        k
        for k, (table, _, name) in parts.items()
        if table == ARGUMENTS_KEY and name not in own_names
    ]


def _is_new_value(plan: PlanFile, key: str, value: Any) -> bool:
    """Return whether a value differs from the plan's, and is not only another name for it."""
    old: Any = plan
    for name in key.split("."):
        old = getattr(old, name, None)
    with suppress(UnknownHardwareError):
        if key == _DEVICE_KEY:
            return load_device(str(value)) != load_device(old)
        if key == LINK_KEY:
            return catalogue.get_link(str(value)) != catalogue.get_link(str(old))
    return bool(value != old)


def list_foreign_keys(key: str, value: Any) -> list[str]:
    """Return the keys that only other schemes or topologies than `value` have."""
    if key == _SCHEME_KEY and (isinstance(value, SchemeFunction) or str(value) in SCHEME_SPECS):
        names = SCHEME_KEYS - {"arguments", *get_scheme_spec(value).keys}
        return [f"synchronization.{name}" for name in sorted(names)]
    is_topology = value in get_args(Topology) or isinstance(value, OwnGraph)
    if key == "cluster.network.topology" and is_topology:
        own_names = get_family_parameters(value)
        return [f"cluster.network.{name}" for name in TOPOLOGY_KEYS if name not in own_names]
    return []


def list_written_defaults(plan: Plan) -> list[str]:
    """Return the keys that only repeat a default, as a dumped plan has them.

    They would hide the defaults that another library or ZeRO stage brings.
    """
    sections = {n: getattr(plan, n) for n in ("parallelism", "training", "synchronization")}
    written = [
        (name, key)
        for name, section in sections.items()
        for key, field in type(section).model_fields.items()
        if key in section.model_fields_set and getattr(section, key) == field.default
        if key != "zero"  # DeepSpeed's other defaults depend on it
    ]
    try:
        bare = plan.replace({f"{name}.{key}": None for name, key in written})
        redundant_keys = {
            f"{name}.{key}"
            for name, key in written
            if getattr(getattr(bare, name), key) == getattr(getattr(plan, name), key)
        }
        keys = sorted(redundant_keys - bare.automatic_keys)
        return keys if plan.replace(dict.fromkeys(keys)) == plan else []
    except RehearsalError:
        return []
