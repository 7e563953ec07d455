"""The settings of an MoE router that several export formats share."""

from __future__ import annotations

from math import gcd

from rehearsal.models.transformer_layers.transformer_shape import MoeShape
from rehearsal.simulator.interop.exporting.export_job import ExportJob

_DEEPSEEK_GROUPS = 8


def count_router_groups(experts: MoeShape) -> int:
    """Return the groups from which a node-limited router chooses; 1 if there is no limit."""
    num_groups = gcd(experts.experts, _DEEPSEEK_GROUPS)
    return num_groups if 0 < experts.node_limit < num_groups else 1


def apply_forced_balance(job: ExportJob) -> bool:
    """Return whether the plan forces balance, and if so, warn in the exported file."""
    parallelism = job.plan.parallelism
    if parallelism.expert_imbalance != 1 or parallelism.expert == 1:
        return False
    job.add_note("It forces the router's balance, as the plan says. Remove that option to train.")
    return True
