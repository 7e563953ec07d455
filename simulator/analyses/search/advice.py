"""What a search concludes, in sentences."""

from __future__ import annotations

from math import isclose
from typing import TYPE_CHECKING

from rehearsal.simulator.analyses.scaling.answer import PART_NAMES
from rehearsal.simulator.analyses.scaling.stopping import PARTS
from rehearsal.simulator.analyses.search.evaluation import fits, is_estimate, is_launchable, is_safe
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.measured_kinds import is_unmeasured
from rehearsal.simulator.analyses.search.whole_run import spent
from rehearsal.simulator.analyses.search.wording import description, gpus, stage_layers, step
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.stages import stage_list
from rehearsal.simulator.planning.libraries import unsupported
from rehearsal.simulator.prediction.sweeping.points import Measures, Point, described
from rehearsal.topologies.units import Ratio, format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.findings import Search

_EQUAL: Ratio = 5e-4  # below the precision of the table
_SHORT_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "comm.",
    "bubble_s": "bubble",
    "synchronization_s": "sync.",
    "host_s": "host",
    "cpu_optimizer_s": "CPU opt.",
    "host_copies_s": "offload",
    "other_s": "other",
}


def answer(search: Search) -> str:
    """All sentences, one per line."""
    return "\n".join(line for line in (*incomplete(search), *advice(search)) if line)


def incomplete(search: Search) -> list[str]:
    """A warning, if the search did not run to its end."""
    if search.is_interrupted:
        reason = "interrupted"
    elif search.is_complete:
        return []
    elif search.request.budget:
        reason = "the time budget ran out"
    else:
        reason = "work limit reached (--budget lifts it)"
    return [f"Incomplete search: {reason}. Better layouts may exist."]


def advice(search: Search) -> list[str]:
    """Paragraphs under the table; an empty string separates two."""
    paragraphs = [
        _to_try(search) if search.ranked else _nothing(search),
        _risky(search),
        [*_best(search), *_own(search)],
        [*_legend(search), *_effort(search)],
    ]
    lines = [line for each in paragraphs if each for line in ("", *each)]
    return lines[1:]


def _listed(search: Search, point: Point, mark: str) -> list[str]:
    """A layout in full, as an item of a list."""
    layout, measures = Layout.of(point), point.measures
    assert measures
    size = f"{gpus(measures.devices)}, " if len(search.request.nodes) > 1 else ""
    memory = format_memory(measures.memory_peak_bytes)
    lines = [f"  {mark} {step(measures)}, {memory}: {size}{description(layout)}"]
    if layout.pipeline > 1:
        lines.append(f"     layers per stage: {stage_list(stage_layers(point) or [])}")
    return lines


def _to_try(search: Search) -> list[str]:
    points = search.to_try
    heading = "Layouts to try (prediction error can change their order):"
    lines = [heading if len(points) > 1 else "Best layout:"]
    for number, point in enumerate(points, 1):
        lines += _listed(search, point, f"{number}.")
    return lines


def _risky(search: Search) -> list[str]:
    if not search.risky:
        return []
    heading = "Faster, but close to OOM:" if search.ranked else "Close to OOM:"
    return [heading, *(line for p in search.risky for line in _listed(search, p, " -"))]


def _best(search: Search) -> list[str]:
    if not search.ranked:
        return []
    best = search.ranked[0].measures
    assert best
    largest = sorted(PARTS, key=best.share, reverse=True)[:2]
    parts = ", ".join(f"{PART_NAMES[part]} {best.share(part):.0%}" for part in largest)
    summary = (
        f"Best layout: {rate(best.samples_per_s)} samples/s on {gpus(best.devices)},"
        f" MFU {best.mfu:.1%}. Step time: {parts}. Peak memory per GPU:"
        f" {format_memory(best.memory_peak_bytes)} of"
        f" {format_memory(best.memory_capacity_bytes)}."
    )
    lines = [summary]
    if search.cost:
        lines.append(f"The whole run {spent(search.ranked[0]).text()}.")
    return lines


def _own(search: Search) -> list[str]:
    """How the plan's own layout compares, and the first change to make to it."""
    own, request = search.own, search.request
    if own.measures is None:
        return [f"Your layout cannot run: {own.reason}"]
    if own.plan and not is_launchable(own, request):
        return [f"Your layout cannot be launched: {unsupported(own.plan)[0].problem}."]
    if not search.ranked:
        return []
    if search.ranked[0] is own:
        return ["Your layout is the best that was found."]
    best = search.ranked[0].measures
    assert best
    share = own.measures.samples_per_s / own.measures.devices
    share *= best.devices / best.samples_per_s
    text = f"Your layout reaches {share:.1%} of that throughput per GPU"
    if not is_safe(own, request):
        text += f", and is {'close to OOM' if own.is_feasible else 'out of memory'}"
    elif share < 1 - _EQUAL:
        text += f"; it loses most to {PART_NAMES[_worst_part(best, own.measures)]}"
    lines, change = [f"{text}."], search.first_change
    if change and change.measures and not _are_equal(change.measures, own.measures):
        time = format_quantity(change.measures.step_time_s, "s")
        lines.append(f"First change to try: {described(change.settings)} ({time} per step).")
    return lines


def _nothing(search: Search) -> list[str]:
    if incomplete(search):
        return ["No layout has been found so far."]
    if search.nearest:
        return [f"No run is within the limits. The closest {search.nearest}."]
    verdict = "No layout fits safely." if search.risky else "No layout fits."
    if search.relaxations:
        return [f"{verdict} What would help:", *(f"  {x}" for x in search.relaxations)]
    return [f"{verdict} Dropping a kept key or using 32 times the nodes does not help."]


def _legend(search: Search) -> list[str]:
    lines = []
    if len(search.front) > 1:
        lines.append("* Pareto-optimal in step time, memory and GPU count.")
    if any(map(is_unmeasured, search.points)):
        lines.append("? Not validated: no published run has this kind of layout.")
    if any(map(is_estimate, (*search.points, *search.risky))):
        lines.append("~ Estimate without contention between collectives.")
    return lines


def _effort(search: Search) -> list[str]:
    count = search.num_priced
    text = f"Predicted {count:,} layout{'s' * (count != 1)}."
    reasons = sorted(search.left_out.items(), key=lambda pair: -pair[1])
    pruned = "; ".join(f"{number:,} {reason}" for reason, number in reasons)
    return [f"{text} Pruned: {pruned}." if pruned else text]


def slower_by(search: Search, point: Point) -> str:
    """In a word, where a layout loses most against the best, or why it has no rank."""
    measures, request = point.measures, search.request
    if measures is None:
        return point.status
    if not any(point is each for each in search.ranked):
        if not is_safe(point, request):
            return "near OOM" if point.is_feasible else "OOM"
        if not is_launchable(point, request):
            return "library"
        is_searched = fits(point, request) and Layout.of(point).nodes in request.nodes
        return "limits" if is_searched else "nodes"
    best = search.ranked[0].measures
    if point is search.ranked[0] or best is None:
        return ""
    return "equal" if _are_equal(measures, best) else _SHORT_NAMES[_worst_part(best, measures)]


def _worst_part(best: Measures, other: Measures) -> str:
    """The part of the step whose GPU time per sample grew most."""
    return max(
        PARTS,
        key=lambda part: (
            other.device_seconds_per_sample(part) - best.device_seconds_per_sample(part)
        ),
    )


def _are_equal(one: Measures, other: Measures) -> bool:
    is_close = isclose(one.step_time_s, other.step_time_s, rel_tol=_EQUAL)
    return is_close and one.devices == other.devices
