"""The one name by which people read each plan key: in the manual, tables and messages.

For most keys it is the canonical name. A few canonical names are not the field's terms, but JSON,
CSV, dumps and hashes must keep them, so text shows one of their aliases instead.
"""

from collections.abc import Mapping

USUAL_NAMES: Mapping[str, str] = {
    "model.adapter_rank": "lora_rank",
    "model.adapter_matrices": "lora_targets",
    "model.head_width": "head_dim",
    "model.query_rank": "q_lora_rank",
    "model.kv_rank": "kv_lora_rank",
    "model.plain_width": "qk_nope_head_dim",
    "model.rotary_width": "qk_rope_head_dim",
    "model.value_width": "v_head_dim",
    "parallelism.recompute_divided": "distribute_saved_activations",
    "training.scale_group": "amax_reduction_group",
    "cluster.devices_per_node": "gpus_per_node",
    "cluster.switch_sums": "nvls",
    "cluster.node.adapters_on": "nics_on",
    "cluster.network.adapters_per_node": "nics_per_node",
}
"""The aliases that are shown in place of these canonical keys."""

LABEL_KEYS = frozenset({"cluster.network.seed", "parallelism.zero", "training.fraction"})
"""The numbers of these keys are labels: their ranges count by one, and they have no curves."""


def usual_name(key: str) -> str:
    """Return the usual name of a dotted key within its table.

    >>> usual_name("cluster.devices_per_node"), usual_name("cluster.nodes")
    ('gpus_per_node', 'nodes')
    """
    return USUAL_NAMES.get(key, key.rpartition(".")[2])


def usual_key(key: str) -> str:
    """Return a dotted key with its usual name."""
    table, dot, _ = key.rpartition(".")
    return f"{table}{dot}{usual_name(key)}"
