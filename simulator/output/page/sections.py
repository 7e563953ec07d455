"""What the page says, part by part, in the order in which it is asked."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from html import escape
from math import log

from rehearsal.simulator.output.page.moves import Move, spoken
from rehearsal.simulator.output.page.parts import (
    Bar,
    bars,
    facts,
    folded,
    paragraph,
    section,
)
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.cost import cost_rows, steps_text
from rehearsal.simulator.output.reporting.doubts import doubts
from rehearsal.simulator.output.reporting.notes import plan_notes
from rehearsal.simulator.output.reporting.report import (
    MEMORY_NAMES,
    PART_NAMES,
    fit_text,
    heading,
    remedy_text,
    text_report,
    trust_text,
)
from rehearsal.simulator.output.reporting.sources import sources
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
    """The title, one or two large figures, and between what they lie."""
    title, on, _, *split = (line.strip() for line in heading(result).splitlines())
    what, large = "One step takes", _spelled(format_quantity(result.step_time_s, "s"))
    bounds = [format_quantity(bound, "s") for bound in result.interval_s]
    if cost := result.cost:
        what, large = "The whole run takes", _spelled(format_duration(cost.time_s))
        if cost.money is not None:
            large += f" and {_rounded(cost.money)}"
        shares = [bound / result.step_time_s for bound in result.interval_s]
        bounds = [format_duration(share * cost.time_s) for share in shares]
    if result.status == "out_of_memory":
        what = what.replace("takes", "would take if it fitted")
    basis = "in nine of ten cases" if result.is_interval_measured else "(assumed)"
    return "".join(
        [
            f"<header><h1>{escape(title)}</h1>{paragraph(on)}</header>",
            *_warnings(result),
            paragraph(what, "what"),
            paragraph(large, "answer"),
            paragraph(f"between {bounds[0]} and {bounds[1]} {basis}", "between"),
            facts(_figures(result), "figures"),
            paragraph("; ".join(split), "split"),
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
    for doubt in doubts(result):
        yield paragraph(doubt, "warning")


def _figures(result: Prediction) -> Iterator[tuple[str, str]]:
    if result.cost:
        yield "step time", format_quantity(result.step_time_s, "s")
    if result.job.model.tokens_per_sample > 1:
        yield "tokens a second", f"{result.tokens_per_s:,.0f}"
    else:
        yield "samples a second", rate(result.samples_per_s)
    yield "of the devices' peak (MFU)", f"{result.mfu:.1%}"
    used = format_memory(result.memory_peak_bytes)
    yield "memory", f"{used} of {format_memory(result.memory_device.memory)}"


def run(result: Prediction) -> str:
    """What the whole run takes, if the plan says how long it is."""
    cost, plan = result.cost, result.plan.run
    if cost is None or plan is None:
        return ""
    steps, _, _ = steps_text(cost).partition(" ")
    days = "time", format_duration(cost.time_s), f"{steps} steps"
    return section("The whole run", facts([days, *cost_rows(cost, plan)], "rows"))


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
    return section("Where the time goes", table)


def timeline(result: Prediction) -> str:
    """What runs when, as a picture that scrolls where it has no room."""
    from rehearsal.simulator.output.plot import plot_timeline  # noqa: PLC0415 - matplotlib is heavy
    from rehearsal.simulator.output.plot.style import svg_of  # noqa: PLC0415 - same

    figure = plot_timeline(result)
    figure.suptitle("")  # the page has its own
    whose = "a worker's own step" if result.run else "one step"
    said = f"Timeline of {whose}: a row for each pipeline stage, time to the right."
    label = f'role="group" aria-label="{said}" tabindex="0"'
    picture = f"<figure {label}>{svg_of(figure)}</figure>"
    return section("What runs when", paragraph(said), picture)


def memory(result: Prediction) -> str:
    """Parts of the fullest device's memory as bars up to its capacity."""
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
    text = f"{used} of {have} on the fullest device, in the {result.memory_when}."
    table = bars(["held in memory", "size", "of a device"], rows)
    return section("What fills memory", paragraph(text), table)


def sensitivity(found: Sequence[Move]) -> str:
    """Keys that move the time most, faster to the left, slower to the right."""
    reach = max((abs(log(1 + move.change)) for move in found), default=1.0)
    rows = []
    for move in found:
        end = 0.5 + 0.5 * log(1 + move.change) / reach
        change = f"{move.change:+.0%}".replace("-", "−")
        values = f"{move.before} → {move.after}"
        if not move.fits:
            values += ", which does not fit in memory"
        begin, end = sorted((0.5, end))
        rows.append(
            Bar(spoken(move.key), (change,), begin, end, move.change > 0, values)
        )
    if not rows:
        return ""
    said = (
        "One choice changed alone, and what that does to the time of the same samples. "
        "Bars to the left are faster, hollow ones to the right slower."
    )
    table = bars(["", "time"], rows, "both-ways")
    return section("What moves the time most", paragraph(said), table)


def basis(result: Prediction) -> str:
    """On what all of it rests, and how to have it again."""
    made = result.provenance
    trust = [line.strip() for line in trust_text(result).splitlines()]
    versions = f"Rehearsal {made['rehearsal']}, Python {made['python']}"
    rows = [
        ("interval", trust[0].removeprefix("how far to trust it: ")),
        ("profile", str(made["profile"]), result.job.profile.basis),
        ("made with", versions, f"engine {result.engine}, seed {made['seed']}"),
        ("plan", str(made["plan_sha256"])[:12]),
    ]
    assumed = plan_notes(result.plan, result.engine, int(result.provenance["seed"]))
    notes = "".join(paragraph(f"{note[0].upper()}{note[1:]}.") for note in assumed)
    return section(
        "What this rests on",
        facts(rows, "rows"),
        notes,
        folded("Sources of the numbers", sources(result)),
        folded("The whole report", text_report(result)),
        folded("The plan, to predict it again", result.plan.dump()),
    )
