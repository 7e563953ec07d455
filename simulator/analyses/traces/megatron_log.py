"""Parse the step time from a Megatron-LM training log."""

from __future__ import annotations

import re
from statistics import median

from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.topologies.units import parse_quantity

_ITERATION_PATTERN = re.compile(r"elapsed time per iteration \((m?s)\): *(\d{1,12}(?:\.\d+)?)")
_WORLD_SIZE_PATTERN = re.compile(r"\sworld_size \.{3,60} (\d{1,9})")


def read_megatron_log(text: str) -> TracedStep | None:
    """Return the median logged step, or None if the text logs no step.

    The first iteration is skipped, because it includes compilation and communicator setup.
    """
    times = [
        float(value) * parse_quantity(f"1 {unit}", "s")
        for unit, value in _ITERATION_PATTERN.findall(text)
    ]
    if not times:
        return None
    steady_times = times[1:] or times
    world_size = _WORLD_SIZE_PATTERN.search(text)
    return TracedStep(
        source="Megatron-LM log",
        num_steps=len(steady_times),
        step_time_s=median(steady_times),
        compute_s=None,
        exposed_s=None,
        under_way_s={},
        idle_s=None,
        world_size=int(world_size[1]) if world_size else None,
        is_median=True,
    )
