"""The plan keys that the panel of `explore` offers, and the values of each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, get_args

from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.catalogue_listing import NETWORK_KINDS, catalog
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.network import get_family_parameters
from rehearsal.simulator.planning.rules.validation import RUN_LENGTH_KEYS
from rehearsal.simulator.planning.sections.network_value_types import Multipath, Topology
from rehearsal.simulator.planning.sections.short_keys import (
    MULTIPATH_KEY,
    QUEUE_PAIRS_KEY,
    is_plan_key,
)
from rehearsal.simulator.planning.sections.synchronization_schemes import Scheme
from rehearsal.simulator.planning.sections.value_types import RECOMPUTE_MODES, Precision, Schedule
from rehearsal.simulator.planning.text.bare_key_names import expand_gpus, resolve_key
from rehearsal.simulator.planning.text.unknown_keys import unknown_dotted_key_issue
from rehearsal.simulator.prediction.assumptions.load_balancing import has_switch_tiers
from rehearsal.topologies import catalogue

SCHEME_KEY = "synchronization.scheme"
TOPOLOGY_KEY = "cluster.network.topology"
_ASSUMED_TOKENS = 100e9
_ASSUMED_SAMPLES = 100e6
_ASSUMED_RL_STEPS = 1000
_GROUP_SIZES = (1, 2, 3, 4, 6, 8, 12, 16, 32, 64)


class Control(NamedTuple):
    """One input of the panel.

    Fields:
        choices: The values of a drop-down list. Without any, the control is a text field.
        unset_label: What the control shows while the plan leaves the key unset. If empty, it shows
            the key's default value.
        applies: Whether the control is shown for a plan.
    """

    key: str
    label: str
    choices: Sequence[Any] = ()
    unset_label: str = ""
    applies: Callable[[Plan], bool] = lambda _: True


def build_controls(plan: Plan, extra_keys: Iterable[str] = ()) -> dict[str, list[Control]]:
    """Return the controls for a plan, by the heading of their group.

    Raises:
        PlanError: One of `extra_keys` is not a plan key.
    """
    links = [
        name for name in catalog("links").names if catalogue.get_link(name).kind in NETWORK_KINDS
    ]
    topologies = [name for name in get_args(Topology) if name != "file"]
    length_name, _ = find_run_length(plan)

    # Every plan gets these groups. A control with a predicate is shown only while that holds.
    groups = {
        "Job": [
            Control("model.name", "model", catalog("models").names, "the plan's own"),
            Control("model.sequence_length", "seq. length", (), "the model's", _has_tokens),
            Control("batch.global", "global batch"),
            Control("batch.micro", "micro-batch", (), "auto"),
            Control("training.precision", "precision", get_args(Precision)),
            Control(f"run.{length_name}", f"{length_name} to train", (), "not set"),
        ],
        "Cluster": [
            *_build_node_controls(plan),
            Control("cluster.gpus_per_node", "GPUs per node"),
            Control("cluster.network.link", "network", links, "the GPU's usual"),
            Control("cluster.network.nics_per_node", "NICs per node", (), "default"),
            Control(TOPOLOGY_KEY, "topology", topologies, applies=_has_network),
            Control("cluster.network.oversubscription", "oversubscribed", (), "1", _has_uplinks),
            Control(MULTIPATH_KEY, "multipath", get_args(Multipath), applies=_has_switch_tiers),
            Control(QUEUE_PAIRS_KEY, "queue pairs", (), "1", _has_ecmp),
        ],
        "Layout": [
            Control("parallelism.tensor", "TP", _GROUP_SIZES),
            Control("parallelism.pipeline", "PP", _GROUP_SIZES),
            Control("parallelism.context", "CP", _GROUP_SIZES),
            Control("parallelism.expert", "EP", (*_GROUP_SIZES, 128, 256), applies=_has_experts),
            Control("parallelism.schedule", "schedule", get_args(Schedule), applies=_has_pipeline),
            Control("parallelism.virtual_stages", "virtual stages", applies=_has_pipeline),
        ],
        "Memory and synchronization": [
            Control("parallelism.zero", "ZeRO stage", range(4), "auto"),
            Control("parallelism.recompute", "checkpointing", RECOMPUTE_MODES, "auto"),
            Control(SCHEME_KEY, "scheme", get_args(Scheme)),
            _build_scheme_control("workers", "one per DP rank"),
            *map(_build_scheme_control, ("period", "bound", "backups", "n_push", "n_fetch")),
        ],
    }

    if plan.cluster.gpus is not None and not plan.cluster.groups:
        groups["Cluster"].insert(2, Control("cluster.gpus", "GPUs", (), "all of the nodes"))
    if plan.cluster.groups or plan.cluster.stragglers:
        groups["Layout"] += [
            Control("parallelism.balance", "stages by", ("layers", "time"), applies=_has_pipeline),
            Control("batch.balance", "batch balance", ("even", "time")),
        ]

    # These groups exist only for a plan that has their tables.
    if _has_rollout(plan):
        groups["Generation"] = [
            Control("rollout.gpus", "own GPUs", (), "colocated"),
            Control("rollout.tensor", "generator TP", _GROUP_SIZES, "auto"),
            Control("rollout.max_staleness", "max staleness"),
            Control("rollout.prompts", "prompts"),
            Control("rollout.response_length", "mean response", (), "from the file"),
        ]
    if plan.cluster.sites:
        names = ("nodes" if plan.cluster.sites.nodes else "count", "bandwidth", "latency")
        groups["Sites"] = [Control(f"cluster.sites.{name}", name) for name in names]

    # The user's extra keys may be aliases. Each keeps its spelling as its label.
    offered = {control.key for controls in groups.values() for control in controls}
    keys = {}
    for name in extra_keys:
        dotted = expand_gpus(name, is_rl=plan.rollout is not None)
        keys[str(resolve_key(name, [plan.synchronization.scheme], dotted))] = name
    if unknown := [key for canonical, key in keys.items() if not is_plan_key(canonical)]:
        raise PlanError(map(unknown_dotted_key_issue, unknown), "the request")
    groups["More"] = [
        Control(canonical, key.rpartition(".")[2], (), "default")
        for canonical, key in keys.items()
        if canonical not in offered
    ]
    return {heading: controls for heading, controls in groups.items() if controls}


def _build_node_controls(plan: Plan) -> list[Control]:
    """Return the controls of the GPU type, its price and its nodes, for each group if any."""
    devices = catalog("devices").names
    if not plan.cluster.groups:
        return [
            Control("cluster.device", "GPU", devices),
            Control("run.price", "USD/GPU-hour", (), "list price"),
            Control("cluster.nodes", "nodes"),
        ]
    controls = []
    for index in range(len(plan.cluster.groups)):
        table = f"cluster.groups[{index}]"
        controls.append(Control(f"{table}.device", f"GPU [{index}]", devices))
        controls.append(Control(f"{table}.price", f"USD/GPU-h [{index}]", (), "list price"))
        controls.append(Control(f"{table}.nodes", f"nodes [{index}]"))
    return controls


def read_values(plan: Plan, controls: Iterable[Control]) -> dict[str, Any]:
    """Return what each control shows for a plan, by key; None for its `unset_label`."""
    written = dump_written_keys(plan)
    effective = plan.model_dump(by_alias=True)
    effective["cluster"] |= plan.cluster.written_sizes
    return {
        control.key: get_by_dotted_key(written if control.unset_label else effective, control.key)
        for control in controls
    }


def dump_written_keys(plan: Plan) -> dict[str, Any]:
    """Return the tables of a plan with only the keys that its author set."""
    return plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)


def find_run_length(plan: Plan) -> tuple[str, float]:
    """Return the key of `[run]` that gives the plan's length, and its value; assumed if unset."""
    for name in RUN_LENGTH_KEYS:
        if length := getattr(plan.run, name, None):
            return name, length
    if _has_rollout(plan):
        return "steps", _ASSUMED_RL_STEPS
    return ("tokens", _ASSUMED_TOKENS) if _has_tokens(plan) else ("samples", _ASSUMED_SAMPLES)


def _build_scheme_control(name: str, unset_label: str = "") -> Control:
    def applies(plan: Plan) -> bool:
        return name in plan.synchronization.spec.keys

    return Control(f"synchronization.{name}", name, (), unset_label, applies)


def _has_tokens(plan: Plan) -> bool:
    return plan.build_model().tokens_per_sample > 1


def _has_experts(plan: Plan) -> bool:
    return any(layer.expert_parameters for layer in plan.build_model().layers)


def _has_network(plan: Plan) -> bool:
    return plan.cluster.nodes > 1


def _has_switch_tiers(plan: Plan) -> bool:
    return has_switch_tiers(plan.cluster)


def _has_ecmp(plan: Plan) -> bool:
    network = plan.cluster.network
    return network is not None and network.multipath == "hashed" and _has_switch_tiers(plan)


def _has_uplinks(plan: Plan) -> bool:
    network = plan.cluster.network
    return network is not None and "oversubscription" in get_family_parameters(network.topology)


def _has_pipeline(plan: Plan) -> bool:
    return plan.parallelism.pipeline > 1


def _has_rollout(plan: Plan) -> bool:
    return "rollout" in dump_written_keys(plan)
