"""Describe the assumptions of a prediction and their effects."""

from __future__ import annotations

from collections.abc import Iterable
from math import isclose

from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.labels import format_verdict
from rehearsal.simulator.output.reporting.network_caveats import MIN_TCP_LEAD, TCP_LEAD
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.unseen_links import has_long_links
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.short_keys import MULTIPATH_KEY, WINDOW_KEY
from rehearsal.simulator.prediction.assumptions.effects import (
    NUM_LEADING,
    find_cost_ratio,
    list_fit_limits,
    rank_assumptions,
    select_leading,
)
from rehearsal.simulator.prediction.assumptions.listing import list_assumptions
from rehearsal.simulator.prediction.assumptions.ranges import LENGTH_KEYS, count_tokens
from rehearsal.simulator.prediction.assumptions.record import Assumption, format_settings
from rehearsal.simulator.prediction.assumptions.transport_limits import (
    BUCKET_KEY,
    TCP_LIMIT_KEY,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import Ratio, format_dollars, format_memory, format_quantity

_MIN_CHANGE: Ratio = 0.005  # smaller changes round to 0 %
_MIN_COST_GAP: Ratio = 0.05
_TIMED_KEYS = frozenset({ALGORITHM_KEY, BUCKET_KEY, MULTIPATH_KEY, WINDOW_KEY})


def format_alternative(result: Prediction | None, assumption: Assumption) -> str:
    """Format an assumption's alternative with its effect, if any; a collective has no `result`."""
    if assumption.alternative is None:
        return ""
    first, *others = assumption.alternative.items()
    # The other keys are in the table of the first.
    settings = dict([first, *((shortest_name(key), value) for key, value in others)])
    return f"with {format_settings(settings)}: {_format_effect(result, assumption)}"


def _format_effect(result: Prediction | None, assumption: Assumption) -> str:
    """Format the changes of time and memory, such as `time +4%, peak 104 GiB, OOM`."""
    time_ratio = assumption.time_ratio
    peak = assumption.memory_peak_bytes
    phrases = []
    about = "about " if assumption.is_estimate else ""
    if time_ratio and not isclose(time_ratio, 1, abs_tol=_MIN_CHANGE):
        phrases.append(f"time {about}{format_time_ratio(time_ratio)}")
        if assumption.key in _TIMED_KEYS and assumption.step_time_s:
            phrases[-1] += f" ({format_quantity(assumption.step_time_s, 's')})"
    if result is None:
        return ", ".join(phrases)
    cost_ratio = find_cost_ratio(result, assumption)
    # Otherwise, the cost follows the time.
    if assumption.cost_usd and not isclose(cost_ratio or 1, time_ratio or 1, rel_tol=_MIN_COST_GAP):
        phrases.append(f"cost {about}{format_dollars(assumption.cost_usd)}")
    if peak and not isclose(peak, result.memory_peak_bytes, rel_tol=_MIN_CHANGE):
        phrases.append(f"peak {format_memory(peak)}")
    if assumption.reverses_verdict or assumption.fits != result.fits:
        is_oom = (result.status != "completed") != assumption.reverses_verdict
        phrases.append(format_verdict(assumption.fits, is_oom=is_oom))
        has_room = bool(peak and peak < result.memory_device.memory)
        if is_oom and has_room and assumption.key.startswith("rollout."):
            phrases[-1] += " because a generator's share of the memory is too small"
    return ", ".join(phrases) or f"{about}no effect"


def shows_tcp_lead(cluster: ClusterSection, assumption: Assumption) -> bool:
    """Return whether an effect says that RoCE would be slower than TCP on a long link."""
    is_slower = (assumption.time_ratio or 1.0) > MIN_TCP_LEAD
    return assumption.key == TCP_LIMIT_KEY and is_slower and has_long_links(cluster)


def format_time_ratio(ratio: Ratio) -> str:
    """Format a ratio as a change, or as a factor once percentages get hard to read.

    >>> format_time_ratio(0.8), format_time_ratio(1.05), format_time_ratio(2.76)
    ('-20%', '+5%', 'x 2.8')
    """
    return f"{ratio - 1:+.0%}" if ratio < 2 else f"x {ratio:.1f}"


def format_fit_limits(result: Prediction) -> str:
    """Name where a guess turns the memory verdict, as in `fits up to 9,216 tokens per sample`."""
    limits = []
    lengths = []
    for key, overrides in list_fit_limits(result).items():
        if key in LENGTH_KEYS:
            lengths.append(count_tokens(result, key, overrides))
        else:
            limits.append(name_value(key, overrides[key]))
    limits[:0] = [f"{length:,} tokens per sample" for length in sorted(lengths)[:1]]
    return f"fits up to {' or '.join(limits)}" if limits else ""


def list_assumption_lines(result: Prediction, assumptions: Iterable[Assumption]) -> list[str]:
    """Return a line for each assumption, followed by an indented one with its alternative."""
    lines = []
    for assumption in assumptions:
        lines.append(assumption.description)
        if alternative := format_alternative(result, assumption):
            lines.append(f"  {alternative}")
        if shows_tcp_lead(result.plan.cluster, assumption):
            lines.append(f"  {TCP_LEAD}")
    return lines


def list_leading_lines(result: Prediction) -> list[str]:
    """Return the assumptions of the first screen. Beyond the third, they share a line."""
    leading = select_leading(result)
    lines = list_assumption_lines(result, leading[:NUM_LEADING])
    others = []
    for each in leading[NUM_LEADING:]:
        if each.alternative is None:
            lines.append(each.description)
        else:
            setting = format_settings({shortest_name(each.key): each.value})
            name = each.description if each.value is None else setting
            others.append(f"{name} (otherwise {_format_effect(result, each)})")
    return [*lines, "; ".join(others)] if others else lines


def format_other_guesses(result: Prediction) -> str:
    """Name the guesses that are not among the leading assumptions, each with its effect."""
    leading = select_leading(result)
    guesses = (each for each in list_assumptions(result) if each.origin == "guess")
    return ", ".join(
        f"{shortest_name(each.key)} ({_format_effect(result, each)})"
        for each in rank_assumptions(result, guesses)
        if each.alternative and each not in leading
    )


def format_all_assumptions(result: Prediction) -> str:
    """Format the section of `--explain` that lists every assumption; empty if there is none."""
    lines = list_assumption_lines(result, rank_assumptions(result))
    heading = "  all assumptions, largest effect first"
    return "\n".join([heading, *(wrap_line(line, "    ") for line in lines)]) if lines else ""
