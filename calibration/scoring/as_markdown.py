"""The score report as a page of Markdown: a line a file, by what was known beforehand.

`simulate score --markdown > docs/measurements.md` writes the page
of the manual; `tests/calibration/test_published.py` compares it, file by file.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING

from rehearsal.calibration.scoring.statistics import Errors

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.scores import FileScore, ScoreReport

_INTRODUCTION = """\
# Published measurements

`simulate score --markdown` writes this page. The errors are those of today's model,
after tuning; [accuracy](accuracy.md#first-try) has the first-try figure.

* An error is predicted / measured - 1, by the {engine} engine. Median, mean and p90 \
(nine in ten are smaller) are of its size, the bias is its signed mean.
* "Fast" is a prediction that takes less time than was measured, "slow" one that takes \
more.
* Errors are over rows that no constant was fitted on.
* "From one device" means that the measured step of one device goes in \
(`[device_step]`), and scaling comes out.
* The files are in `calibration/published/`. `simulate score` with one names its worst \
rows; the file itself says what its source leaves open, and which rows are left out.
"""
_SECTIONS = {
    "nothing": (
        "Plans written before the first score",
        """\
Plans were corrected afterwards only by what the sources say. Some rows were left out \
after a first score, for reasons that their files tell.""",
    ),
    "settings": (
        "Settings chosen with the errors visible",
        "The form of the model was not chosen on these.",
    ),
    "form": (
        "Model structure chosen on these tables",
        "Rows that constants were fitted on are left out of the errors all the same.",
    ),
    "": ("Not said what was seen", "Their files lack `seen` in `[meta]`."),
    "composed": (
        "Composed: times put together from parts, not measured as wholes",
        "They are in no fit, and in no figure of another page.",
    ),
}
"""Heading and first line of the files with each value of `seen`, and of composed."""

_PACE, _AMOUNT = ("fast", "slow"), ("more", "less")
"""What a prediction above and below is called; a time above is slow."""

_ERRORS = ("rows", "median", "mean", "p90", "worst", "bias")


def report_markdown(report: ScoreReport) -> str:
    """Page with a table for each kind of tuning, then what files add to it."""
    parts = [_INTRODUCTION.format(engine=report.engine)]
    for seen, (title, remark) in _SECTIONS.items():
        rows = [_cells(score) for score in report.files if _section_of(score) == seen]
        heading = ("measurements", "file", *_ERRORS, "fitted or chosen on them")
        parts += _section(title, remark, heading, rows)
    parts += _section(
        "Memory and other quantities of these rows",
        "",
        ("file", "quantity", *_ERRORS),
        [row for score in report.files for row in _other_cells(score)],
    )
    parts += _section(
        "Other predictors on the same measurements",
        "Those with a source elsewhere may cover more rows of it than are scored here.",
        ("file", "predictor", "rows", "mean", "figure from"),
        [row for score in report.files for row in _baseline_cells(score)],
    )
    return "\n".join(parts)


def _section_of(score: FileScore) -> str:
    """Key in `_SECTIONS` of a file."""
    if score.file.composed:
        return "composed"
    return score.file.seen if score.file.seen in _SECTIONS else ""


def _section(
    title: str, remark: str, heading: Sequence[str], rows: Sequence[Sequence[str]]
) -> Iterator[str]:
    """A heading, a remark and a table; nothing if the table would be empty."""
    if not rows:
        return
    yield f"## {title}\n"
    if remark:
        yield f"{remark}\n"
    lines = [heading, ["---"] * len(heading), *rows]
    yield "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def _cells(score: FileScore) -> list[str]:
    file = score.file
    title = f"[{file.title}]({file.url})" if file.url else file.title
    compared = [row.main for row in score.rows if row.main and not row.row.is_fit]
    ahead = [
        -main.error if main.quantity.endswith("_time_s") else main.error
        for main in compared
    ]
    is_amount = any(
        main.quantity.endswith("_bytes") or main.quantity.startswith("staleness")
        for main in compared
    )
    words = _AMOUNT if is_amount else _PACE
    num_fitted = sum(row.row.is_fit for row in score.rows)
    fitted = f"{num_fitted} row{'s' * (num_fitted != 1)}" if num_fitted else ""
    chosen = ": ".join(filter(None, (fitted, file.chosen))) or "–"
    return [title, _name(score), *_error_cells(score.errors, ahead, words), chosen]


def _other_cells(score: FileScore) -> Iterator[list[str]]:
    for quantity, errors in score.other_errors().items():
        signed = [
            other.error
            for row in score.rows
            for other in row.others
            if other.quantity == quantity and not row.row.is_fit
        ]
        yield [_name(score), f"`{quantity}`", *_error_cells(errors, signed, _AMOUNT)]


def _baseline_cells(score: FileScore) -> Iterator[list[str]]:
    for each in score.baselines:
        rows = each.errors.rows if each.errors else each.baseline.rows
        source = each.baseline.source or "–"
        name = each.baseline.name
        yield [_name(score), name, str(rows or "–"), _percent(each.mape), source]


def _name(score: FileScore) -> str:
    return f"`{Path(score.file.path).stem}`"


def _error_cells(
    errors: Errors | None, signed: Sequence[float], words: tuple[str, str]
) -> list[str]:
    """Cells of `_ERRORS`; `signed` are the same errors, and `words` say their signs."""
    if errors is None:
        return ["0", *["–"] * (len(_ERRORS) - 1)]
    sizes = map(_percent, (errors.median, errors.mape, errors.p90))
    ends = (max(signed, key=abs), fmean(signed))
    directed = [f"{_percent(abs(error))} {words[error <= 0]}" for error in ends]
    return [str(errors.rows), *sizes, *directed]


def _percent(value: float) -> str:
    return f"{100 * value:.1f} %"
