"""The components of a training step that a site can be slower or faster in."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.units import Ratio

KernelClass = Literal["gemm", "attention", "convolution", "elementwise", "optimizer"]
"""The classes of GPU kernels that both a trace and a prediction can tell apart."""

TimedComponent = Literal[KernelClass, "collectives", "host", "cpu_optimizer", "host_copy"]
"""The parts of a step whose time a measurement can state."""

RlPhase = Literal[
    "generation", "logprob", "update", "weight_sync", "sync_and_generation", "generation_wait"
]
"""The parts of an RL step that a log can time. The last is the trainer's wait for samples."""

PHASE_PARAMETERS: Mapping[RlPhase, tuple[str, ...]] = {
    "generation": ("software.rl_generation", "software.decode_host", "software.sequence_host"),
    "logprob": ("software.rl_scoring",),
    "update": ("software.rl_update", "software.rl_update_overhead"),
    "weight_sync": ("software.rl_weight_sync",),
}
"""The phases in their order, each with the parameters that together scale its time."""


class ComponentSlowdowns(NamedTuple):
    """The factor on each component's time, named like its parameter in `site.toml`."""

    gemm: Ratio = 1.0
    attention: Ratio = 1.0
    convolution: Ratio = 1.0
    elementwise: Ratio = 1.0
    optimizer: Ratio = 1.0
    host: Ratio = 1.0
    cpu_optimizer: Ratio = 1.0
    host_copy: Ratio = 1.0
    wan: Ratio = 1.0
    wan_latency: Ratio = 1.0


COMPONENT_PARAMETERS = tuple(f"site.{name}" for name in ComponentSlowdowns._fields)
"""The parameters behind `ComponentSlowdowns`. They apply to every profile, layered or not."""

EAGER_PARAMETERS = ("site.elementwise", "site.optimizer", "site.host")
"""What a run of the backend shows only of eager PyTorch, since a library has its own code."""


def component_slowdowns(values: ParameterValues) -> ComponentSlowdowns:
    """Return the slowdowns that parameter values state; 1 for those that they omit."""
    return ComponentSlowdowns(*(values.get(name, 1.0) for name in COMPONENT_PARAMETERS))


def list_scaled_parameters(component: str) -> tuple[str, ...]:
    """Return the parameters behind a key of `[cluster.slowdowns]`."""
    for phase, names in PHASE_PARAMETERS.items():
        if phase == component:
            return names
    return (f"site.{component}",)
