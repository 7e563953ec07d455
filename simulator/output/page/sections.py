"""The sections of the HTML report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from html import escape
from math import log

from rehearsal.simulator.output.page.moves import Move, spoken
from rehearsal.simulator.output.page.parts import Bar, bars, facts, folded, paragraph, section
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.cost import cost_rows, steps_text
from rehearsal.simulator.output.reporting.notes import plan_notes
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.output.reporting.sources import sources
from rehearsal.simulator.output.reporting.summary import (
    accuracy_text,
    assumptions,
    bottleneck_text,
    calibration_text,
    causal_mfu_text,
    fit_text,
    fit_verdict,
    heading,
    interval_name,
    remedy_text,
    warnings,
)
from rehearsal.simulator.output.reporting.terms import (
    MEMORY_NAMES,
    PART_NAMES,
    cluster_noun,
    device_noun,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import (
    Ratio,
    dollars,
    format_duration,
    format_memory,
    format_quantity,
)

_LEAST: Ratio = 5e-4  # of a whole, below which a part has no row


def answer(result: Prediction) -> str:
    """The title, the headline figures and their interval."""
    title, on, _, *split = (line.strip() for line in heading(result).splitlines())
    what, large = "One step takes", _spelled(format_quantity(result.step_time_s, "s"))
    bounds = [format_quantity(bound, "s") for bound in result.interval_s]
    if cost := result.cost:
        what, large = "The full run takes", _spelled(format_duration(cost.time_s))
        if cost.money is not None:
            large += f" and {_rounded(cost.money)}"
        shares = [bound / result.step_time_s for bound in result.interval_s]
        bounds = [format_duration(share * cost.time_s) for share in shares]
    if result.status == "out_of_memory":
        what = what.replace("takes", "would take, if it fit in memory,")
    interval = interval_name(is_measured=result.is_interval_measured)
    return "".join(
        [
            f"<header><h1>{escape(title)}</h1>{paragraph(on)}</header>",
            *_warnings(result),
            paragraph(what, "what"),
            paragraph(large, "answer"),
            paragraph(f"{interval}: {bounds[0]} to {bounds[1]}", "between"),
            facts(_figures(result), "figures"),
            facts(_context(result, "; ".join(split)), "rows"),
        ]
    )


def _spelled(time: str) -> str:
    """A time with its unit as a word.

    >>> _spelled("63.2 d"), _spelled("5.31 ms")
    ('63.2 days', '5.31 ms')
    """
    number, unit = time.split(" ")
    words = {"d": "days", "h": "hours", "min": "minutes", "s": "seconds"}
    return f"{number} {words.get(unit, unit)}"


def _rounded(money: float) -> str:
    """An amount of money to three digits.

    >>> _rounded(1_158_029.0), _rounded(2.5)
    ('$1,160,000', '$2.50')
    """
    return dollars(float(f"{money:.3g}"))


def _warnings(result: Prediction) -> Iterator[str]:
    if result.fits != "yes":
        yield paragraph(fit_text(result), "warning")
    if result.status == "out_of_memory":
        yield paragraph(remedy_text(result.memory_plan), "warning")
    for warning in warnings(result):
        yield paragraph(f"Warning: {warning}", "warning")


def _figures(result: Prediction) -> Iterator[tuple[str, ...]]:
    noun = cluster_noun(result.plan.cluster)
    used = format_memory(result.memory_peak_bytes)
    have = format_memory(result.memory_device.memory)
    yield f"peak memory per {noun}", f"{used} of {have}", fit_verdict(result)
    if result.cost:
        yield "step time", format_quantity(result.step_time_s, "s")
    total, unit = result.samples_per_s, "samples/s"
    if result.job.model.tokens_per_sample > 1:
        total, unit = result.tokens_per_s, "tokens/s"
    yield f"{unit} per {noun}", rate(total / result.world_size), f"{rate(total)} total"
    yield "MFU", f"{result.mfu:.1%}", causal_mfu_text(result)


def _context(result: Prediction, layout: str) -> Iterator[tuple[str, str]]:
    yield "bottleneck", bottleneck_text(result)
    yield "layout", layout
    if assumed := assumptions(result.plan):
        yield "assumed", "; ".join(assumed)
    yield "accuracy", accuracy_text(result)


def run(result: Prediction) -> str:
    """Time and cost of the full run, if the plan has a `[run]` table."""
    cost, plan = result.cost, result.plan.run
    if cost is None or plan is None:
        return ""
    steps, _, _ = steps_text(cost).partition(" ")
    days = "time", format_duration(cost.time_s), f"{steps} steps"
    rows = cost_rows(cost, plan, cluster_noun(result.plan.cluster))
    return section("Full run", facts([days, *rows], "rows"))


def breakdown(result: Prediction) -> str:
    """Parts of the step as bars, one after another."""
    rows, begin = [], 0.0
    for key, seconds in asdict(result.breakdown).items():
        share = seconds / result.step_time_s
        if share >= _LEAST:
            cells = format_quantity(seconds, "s"), f"{share:.1%}"
            rows.append(Bar(PART_NAMES[key], cells, begin, begin + share))
            begin += share
    table = bars(["part of the step", "time", "share"], rows)
    if not (host := result.host_memory.total):
        return section("Step time breakdown", table)
    said = paragraph(f"Offloading takes {format_memory(host)} of host RAM per node.")
    return section("Step time breakdown", table, said)


def timeline(result: Prediction) -> str:
    """What runs when, as a picture that scrolls where it has no room."""
    from rehearsal.simulator.output.plot import plot_timeline  # noqa: PLC0415 - matplotlib is heavy
    from rehearsal.simulator.output.plot.style import svg_of  # noqa: PLC0415 - same

    figure = plot_timeline(result)
    figure.suptitle("")  # the page has its own
    whose = "one worker's local step" if result.run else "one step"
    said = (
        f"Timeline of {whose}, one row per pipeline stage. Numbers are micro-batches. "
        "Blocking collectives are drawn as part of their pass."
    )
    label = f'role="group" aria-label="{said}" tabindex="0"'
    picture = f"<figure {label}>{svg_of(figure)}</figure>"
    return section("Timeline", paragraph(said), picture)


def memory(result: Prediction) -> str:
    """Peak memory by category, as bars up to the device's capacity."""
    capacity = result.memory_device.memory
    whole = max(capacity, result.memory_peak_bytes)
    rows, begin = [], 0.0
    for key, size in result.memory.parts().items():
        if size / capacity >= _LEAST:
            cells = format_memory(size), f"{size / capacity:.1%}"
            end = begin + size / whole
            rows.append(Bar(MEMORY_NAMES[key], cells, begin, end))
            begin = end
    used, have = format_memory(result.memory_peak_bytes), format_memory(capacity)
    noun = device_noun(result.memory_device)
    text = f"{used} of {have}, reached in the {result.memory_when}."
    table = bars(["category", "size", "of capacity"], rows)
    return section(f"Peak memory per {noun}", paragraph(text), table)


def sensitivity(found: Sequence[Move], caveat: str) -> str:
    """Keys that move the time most, faster to the left, slower to the right."""
    reach = max((abs(log(1 + move.change)) for move in found), default=1.0)
    rows = []
    for move in found:
        end = 0.5 + 0.5 * log(1 + move.change) / reach
        change = f"{move.change:+.0%}".replace("-", "−")
        values = f"{move.before} → {move.after}"
        if not move.fits:
            values += " (OOM)"
        begin, end = sorted((0.5, end))
        rows.append(Bar(spoken(move.key), (change,), begin, end, move.change > 0, values))
    if not rows:
        return ""
    said = (
        "Change in training time per sample when one setting changes. "
        "Solid bars to the left save time; hollow bars to the right add time."
    )
    table = bars(["", "time"], rows, "both-ways")
    return section("Sensitivity", paragraph(f"{said} {caveat}".strip()), table)


def basis(result: Prediction) -> str:
    """Calibration, notes, sources and the plan, to reproduce the prediction."""
    made = result.provenance
    versions = f"Rehearsal {made['rehearsal']}, Python {made['python']}"
    rows = [
        ("calibration", calibration_text(result)),
        ("versions", versions, f"{result.engine} engine, seed {made['seed']}"),
        ("plan hash", str(made["plan_sha256"])[:12]),
    ]
    assumed = plan_notes(result.plan, result.engine, int(result.provenance["seed"]))
    notes = "".join(paragraph(f"Note: {note}.") for note in assumed)
    return section(
        "Provenance",
        facts(rows, "rows"),
        notes,
        folded("Sources", sources(result)),
        folded("Text report", text_report(result)),
        folded("Plan file", result.plan.dump()),
    )
