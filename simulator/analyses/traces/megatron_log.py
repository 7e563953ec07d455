"""The step time in a Megatron-LM training log."""

from __future__ import annotations

import re
from statistics import median

from rehearsal.simulator.analyses.traces.step import TracedStep
from rehearsal.topologies.units import parse_quantity

_ITERATION = re.compile(r"elapsed time per iteration \((m?s)\): *(\d{1,12}(?:\.\d+)?)")
_WORLD_SIZE = re.compile(r"\sworld_size \.{3,60} (\d{1,9})")


def read_megatron_log(text: str) -> TracedStep | None:
    """The median logged step, without the first; None if the text logs no step.

    The first iteration includes compilation and the setup of communicators.
    """
    times = [
        float(value) * parse_quantity(f"1 {unit}", "s") for unit, value in _ITERATION.findall(text)
    ]
    if not times:
        return None
    steady = times[1:] or times
    world_size = _WORLD_SIZE.search(text)
    return TracedStep(
        source="Megatron-LM log",
        num_steps=len(steady),
        step_time_s=median(steady),
        compute_s=None,
        exposed_s=None,
        under_way_s={},
        idle_s=None,
        world_size=int(world_size[1]) if world_size else None,
        is_median=True,
    )
