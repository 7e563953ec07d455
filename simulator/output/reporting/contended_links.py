"""Find links that concurrent messages oversubscribe.

The analytical engine gives every message exclusive use of its links. When messages overlap in time,
their rates can sum to more than a link's bandwidth. The event engine would slow them down.

Limits: a message's rate is averaged over its duration, so short peaks are missed. Only the busiest
links are checked.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.simulator.prediction.results.links import compute_link_bytes
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

_MAX_LINKS = 256
_TOLERANCE = 1e-7


class OversubscribedLink(NamedTuple):
    """A link whose demand exceeds its bandwidth.

    Fields:
        peak_demand: Highest total rate, relative to the bandwidth.
        duration: Time during which the demand exceeds the bandwidth.
    """

    name: str
    peak_demand: Ratio
    duration: Seconds


def find_oversubscribed_link(result: Prediction) -> OversubscribedLink | None:
    """Return the link that is oversubscribed for longest, or None."""
    routed = result.job.routed  # its kernel sequences are the ones in the spans
    assert routed is not None, "only results on a graph have a network"
    router = routed.builder.router
    bytes_by_link = compute_link_bytes(result)
    links = np.argsort(-bytes_by_link, kind="stable")[:_MAX_LINKS]
    links = links[bytes_by_link[links] > 0]
    spans = {
        id(span.op): span
        for span in result.timeline.spans
        if span.op.sequence in routed.traffic and span.end > span.start
    }.values()
    if not spans or not links.size:
        return None
    sequences = list(dict.fromkeys(span.op.sequence for span in spans))
    index_by_sequence = {sequence: index for index, sequence in enumerate(sequences)}
    bytes_sent = np.stack(
        [routed.traffic[sequence].bytes_on_links()[links] for sequence in sequences]
    )
    sequence_indices = np.array([index_by_sequence[span.op.sequence] for span in spans])
    start = np.array([span.start for span in spans])
    end = np.array([span.end for span in spans])
    worst: OversubscribedLink | None = None
    for link_index, link in enumerate(links):
        rate = bytes_sent[sequence_indices, link_index] / (end - start) / router.bandwidth[link]
        demand, time = _measure_oversubscription(start, end, rate)
        if time > (worst.duration if worst else 0.0):
            worst = OversubscribedLink(router.link_name(int(link)), demand, time)
    return worst


def _measure_oversubscription(
    start: FloatArray, end: FloatArray, rate: FloatArray
) -> tuple[Ratio, Seconds]:
    """Return the peak of the summed rates, and how long that sum exceeds 1."""
    is_active = rate > 0
    times = np.concatenate([start[is_active], end[is_active]])
    change = np.concatenate([rate[is_active], -rate[is_active]])
    order = np.lexsort((change, times))  # at equal times, ends sort before starts
    total_rate = np.cumsum(change[order])[:-1]
    durations = np.diff(times[order])
    is_above = (total_rate > 1 + _TOLERANCE) & (durations > 0)
    return float(total_rate[is_above].max(initial=0.0)), float(durations[is_above].sum())


def format_oversubscription(result: Prediction) -> str:
    """Explain why the event engine would differ; empty if it would not."""
    worst = find_oversubscribed_link(result)
    if worst is None:
        return ""
    duration_text = format_quantity(worst.duration, "s")
    step_fraction = worst.duration / result.step_time_s
    return (
        f"link {worst.name} is oversubscribed up to {worst.peak_demand:.3g}x for {duration_text}"
        f" ({step_fraction:.1%} of the step): the analytical engine ignores contention,"
        " `--engine event` models it"
    )
