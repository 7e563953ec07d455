"""Host time of the wrappers around a block: DTensor, FSDP, ZeRO-3, checkpointing and LoRA.

Costs are multiples of `Profile.host_forward`. They therefore follow the speed of the host, and
vanish in a CUDA graph.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from functools import cache

from rehearsal.simulator.primitives.workload import HostTask, Phase
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import SLOWDOWNS_DIR, ParameterValues
from rehearsal.units import Ratio, Seconds

CALL_COSTS_FILE = SLOWDOWNS_DIR / "library_calls.toml"
CallCosts = Mapping[tuple[str, str], Ratio]
"""The cost of each call, by phase and name."""


@cache
def load_call_costs() -> CallCosts:
    """Return the measured cost of each call."""
    tables = tomllib.loads(CALL_COSTS_FILE.read_text("utf-8"))
    phases = ("forward", "backward")
    return {(phase, name): cost for phase in phases for name, cost in tables[phase].items()}


def select_call_costs(profile: Profile, values: ParameterValues) -> CallCosts:
    """Return the costs of the calls whose time a profile does not already contain."""
    # `simulate calibrate` times DTensor and FSDP2, and charges them to their collectives.
    measured = profile.stated if profile.kernels else frozenset()
    prefixes: tuple[str, ...] = ()
    if "host_collective" in measured:
        prefixes += ("dtensor_",)
    if "host_sharded" in measured or profile.host_sharded > 0:
        prefixes += ("fsdp1_", "fsdp2_")
    return {
        (phase, name): values["software.library_host"] * cost
        for (phase, name), cost in load_call_costs().items()
        if not name.startswith(prefixes)
    }


def library_host_time(task: HostTask, phase: Phase, profile: Profile) -> Seconds:
    """Return the host time of a task's calls in one pass."""
    costs = profile.host_calls
    num_launches = sum(count * costs.get((phase, name), 0.0) for name, count in task.calls)
    return num_launches * profile.host_forward
