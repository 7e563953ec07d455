"""Name the parts of a step that take the most time."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import asdict

from rehearsal.simulator.output.reporting import rollout as rollout_text
from rehearsal.simulator.output.reporting.communication_table import format_collective_name
from rehearsal.simulator.output.reporting.labels import COMPONENT_LABELS
from rehearsal.simulator.output.reporting.sites import crosses_sites
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import Ratio

_MIN_SECOND_BOTTLENECK: Ratio = 0.1  # fraction of the step time


def format_bottleneck(result: Prediction) -> str:
    """Name the largest component of the step time, and the next if it is at least 10 %."""
    if result.rollout:
        return rollout_text.format_bottleneck(result.rollout)
    fractions = {key: time / result.step_time_s for key, time in asdict(result.breakdown).items()}
    largest, second, *_ = sorted(fractions, key=lambda key: -fractions[key])
    text = _format_component(result, largest, f"{fractions[largest]:.0%}")
    if fractions[second] >= _MIN_SECOND_BOTTLENECK:
        text += ", then " + _format_component(result, second, f"{fractions[second]:.0%}")
    return text


def _format_component(result: Prediction, key: str, detail: str) -> str:
    """Name a step time component; for exposed communication, also the worst collective."""
    if key == "exposed_communication_s":
        message_stats, overlap_slowdown = result.messages
        exposed_time_by_name = defaultdict(
            float, {"compute slowdown from overlap": overlap_slowdown}
        )
        for stats in message_stats:
            name = format_collective_name(stats)
            if crosses_sites(result, stats):
                name += " across sites"
            exposed_time_by_name[name] += stats.exposed_s
        largest = max(exposed_time_by_name, key=exposed_time_by_name.__getitem__)
        if exposed_time_by_name[largest] > 0:
            detail += f"; largest: {largest}"
    return f"{COMPONENT_LABELS[key]} ({detail})"
