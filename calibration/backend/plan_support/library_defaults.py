"""Keep the defaults of a plan's library and tool, but not the traits of their code.

The backend runs neither. With Megatron's MoE router, its step would be predicted a fifth too long.
"""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.planning.libraries.plan_defaults import library_defaults
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dotted_values import iter_dotted_values

SOFTWARE_KEYS = ("training.library", "training.tool")
_JOB_TABLES = {"model", "batch", "parallelism", "training", "synchronization", "rollout"}


def state_library_defaults(plan: Plan) -> Plan:
    """Return a plan without its library and tool, which states the values that they gave it."""
    if plan.training.library is None and plan.training.tool is None:
        return plan
    values = _list_values(plan)
    changes: dict[str, Any] = dict.fromkeys(SOFTWARE_KEYS)
    # Without a library, an unset ZeRO stage would be chosen to fit.
    keys = {*library_defaults(dict(plan)), "parallelism.zero"} & values.keys()
    while keys:
        changes |= {key: values[key] for key in keys}
        stated = plan.replace(changes)
        # The library may also have decided what other keys default to.
        current = _list_values(stated)
        keys = {key for key in values.keys() - changes if current.get(key) != values[key]}
    return stated


def _list_values(plan: Plan) -> dict[str, Any]:
    tables = plan.model_dump(by_alias=True, exclude_none=True, include=_JOB_TABLES)
    return dict(iter_dotted_values(tables))
