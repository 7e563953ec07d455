"""Render findings as labelled lines of text."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import groupby
from math import isclose
from typing import Any

from rehearsal.simulator.findings import KINDS, Effect, Finding
from rehearsal.simulator.key_aliases import WrittenKey, shortest_name
from rehearsal.simulator.output.reporting.labels import CANNOT_LAUNCH, format_verdict
from rehearsal.simulator.output.reporting.text_layout import (
    LABEL_WIDTH,
    REPORT_WIDTH,
    format_label,
    wrap_command,
    wrap_line,
)
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.units import Ratio, format_dollars, format_memory, format_quantity

_MIN_CHANGE: Ratio = 0.005  # smaller changes round to 0 %
_MIN_COST_GAP: Ratio = 0.05
# Without their labels, these kinds would read as facts.
_LEAD_INS = {"guessed": "guessed ", "dropped": "not in the plan: "}
_DETAIL_INDENT = " " * (LABEL_WIDTH + 2)


def format_findings(findings: Iterable[Finding]) -> str:
    """Format findings as labelled lines. Consecutive ones of a kind share their label."""
    lines = []
    for kind, group in groupby(findings, key=lambda finding: finding.kind):
        for index, finding in enumerate(group):
            lines += _list_lines(finding, "" if index else kind)
    return "\n".join(lines)


def _list_lines(finding: Finding, label: str) -> list[str]:
    finding = _with_options_as_command(finding)
    statements = list_statements(finding)
    if not statements:
        return wrap_command(finding.command, format_label(label))
    if finding.command:
        statements[-1] += ":"
    first, *others = statements
    lines = wrap_line(first, format_label(label)).splitlines()
    for statement in others:
        lines += wrap_line(statement, _DETAIL_INDENT).splitlines()
    if not finding.command:
        return lines
    # A command is not wrapped as words are, so that it can be copied.
    joined = f"{lines[-1]} {finding.command}"
    if len(joined) <= REPORT_WIDTH:
        return [*lines[:-1], joined]
    return [*lines, *wrap_command(finding.command, _DETAIL_INDENT)]


def _with_options_as_command(finding: Finding) -> Finding:
    """Turn the `--set` options of a finding into its command, if they need several lines."""
    if finding.kind != "option" or finding.command or not finding.overrides:
        return finding
    options = format_set_options(finding.overrides)
    if len(f"{_DETAIL_INDENT}with {options}:") <= REPORT_WIDTH:
        return finding
    lead_in = f"{format_effect(finding.effect)}, with" if finding.effect else "with"
    return replace(finding, overrides={}, details=(*finding.details, lead_in), command=options)


def describe_finding(finding: Finding) -> str:
    """Return a finding as one line without its label, as lists such as `notes` have it."""
    parts = ("; ".join(list_statements(finding)), finding.command)
    return _LEAD_INS.get(finding.kind, "") + ": ".join(filter(None, parts))


def list_statements(finding: Finding) -> list[str]:
    """Return what a finding says: its text, its overrides with their effect, and its details."""
    # The text of an answer names its rows and their figures itself.
    if KINDS[finding.kind] == "answer":
        return [finding.text, *finding.details]
    statements = [*filter(None, [finding.text, _format_proposal(finding), *finding.details])]
    if finding.where and statements:
        statements[0] = f"{finding.where}: {statements[0]}"
    return statements


def _format_proposal(finding: Finding) -> str:
    is_in_command = finding.command and finding.effect is None
    if not finding.overrides or is_in_command:
        return ""
    if finding.kind == "option":  # users try these at once, so they can be pasted
        settings = format_set_options(finding.overrides)
    else:
        settings = format_overrides(finding.overrides)
    if finding.effect is None:
        return f"with {settings}"
    return f"with {settings}: {format_effect(finding.effect)}"


def format_overrides(overrides: Mapping[str, Any]) -> str:
    """Format overrides as a plan states them. Keys in the first one's table have short names."""
    first, *others = overrides
    table = first.partition(".")[0]
    settings = {first: overrides[first]}
    for key in others:
        name = WrittenKey(key, shortest_name(key)) if key.startswith(f"{table}.") else key
        settings[name] = overrides[key]
    return format_settings(settings)


def format_effect(effect: Effect) -> str:
    """Format the figures that change, such as `time +4% (2.65 s), peak 104 GiB, OOM`."""
    about = "about " if effect.is_estimate else ""
    phrases = []
    if effect.time_ratio and _is_change(effect.time_ratio):
        phrase = f"time {about}{format_time_ratio(effect.time_ratio)}"
        if effect.step_time_s:
            phrase += f" ({format_quantity(effect.step_time_s, 's')})"
        phrases.append(phrase)
    follows_time = isclose(effect.cost_ratio or 1, effect.time_ratio or 1, rel_tol=_MIN_COST_GAP)
    if effect.cost_usd and not follows_time:
        phrases.append(f"cost {about}{format_dollars(effect.cost_usd)}")
    if effect.memory_peak_bytes and _is_change(effect.memory_ratio or 1):
        phrases.append(f"peak {format_memory(effect.memory_peak_bytes)}")
    # A failure is named even if the plan has it too, so that no change passes for a remedy.
    if effect.status == "cannot_launch":
        phrases.append(CANNOT_LAUNCH)
    elif effect.changes_verdict or effect.fits == "no":
        phrases.append(format_verdict(effect.fits, is_oom=effect.status != "completed"))
    return ", ".join(phrases) or f"{about}no effect"


def _is_change(ratio: Ratio) -> bool:
    return not isclose(ratio, 1, abs_tol=_MIN_CHANGE)


def format_time_ratio(ratio: Ratio) -> str:
    """Format a ratio as a change, or as a factor once percentages get hard to read.

    >>> format_time_ratio(0.8), format_time_ratio(1.05), format_time_ratio(2.76)
    ('-20%', '+5%', 'x 2.8')
    """
    return f"{ratio - 1:+.0%}" if round(ratio, 2) < 2 else f"x {ratio:.1f}"
