"""Format the prediction accuracy report as Markdown.

`make regenerate` writes this report to `docs/measurements.md`, and
`tests/calibration/scoring/test_published_accuracy.py` checks that the page is current.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.calibration.scoring.accuracy_by_workload import (
    ACCURACY_TABLE_HEADER,
    accuracy_by_regime,
    format_accuracy_rows,
)
from rehearsal.calibration.scoring.bounds import summarize_groups
from rehearsal.calibration.scoring.error_statistics import ErrorStats
from rehearsal.calibration.scoring.file_scores import FileScore, all_row_errors
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.prediction.results.prediction import Engine

_INTRODUCTION = """\
# Published measurements

How well does Rehearsal predict each published benchmark that it bundles? This command prints the
answer, which is this page:

```sh
simulate score --markdown
```

A *table* holds the runs of one benchmark. Transformer tables are cross-validated:
each is predicted with parameters that were fitted without its organisation. The others
show errors after tuning. [Accuracy](accuracy.md) has the errors on new jobs,
which are larger.

* An error is predicted / measured - 1 of the quantity that the source reports, with \
the {engine} engine. An optimistic prediction has a negative error for a time and a \
positive error for a throughput.
* Median, mean and p90 are of absolute errors. The bias is the mean signed error.
* Rows that a constant was fitted on are excluded.
* "From one device" means that the measured single-device step is an input \
(`[device_step]`), so only the scaling is predicted.
* The files are in `calibration/published/`. `simulate score FILE` lists the worst \
rows. Each file's notes give its assumptions, its excluded rows and the suspected \
causes of its errors.
"""
_SECTIONS = {
    "nothing": (
        "Plans written before the first score",
        """\
Later corrections to these plans only follow their sources. Some rows were excluded \
after the first score; their files give the reasons.""",
    ),
    "settings": (
        "Settings chosen with the errors visible",
        "These tables did not influence the structure of the model.",
    ),
    "form": (
        "Model structure chosen on these tables",
        "These tables influenced which effects the model has.",
    ),
    "": ("Use in tuning not stated", "Their files lack `seen` in `[meta]`."),
    "composed": (
        "Composed: times summed from separately measured parts",
        "These tables are in no fit and in no summary figure.",
    ),
}
"""The title and remark of each section, by the value of `seen` or by "composed"."""

_CALIBRATION_REMARK = (
    "The errors after calibration are no blind test: they start from the built-in constants, which"
    " were fitted to some of these runs."
)
_ERROR_COLUMNS = ("rows", "median", "mean", "p90", "worst", "bias")


def format_markdown_report(files: Sequence[FileScore], engine: Engine) -> str:
    """Format the errors of all score files, and of baseline predictors, as Markdown tables."""
    sections = [_INTRODUCTION.format(engine=engine)]
    if len(files) > 1:
        title = "Transformers by regime, cross-validated"
        sections += _format_section(
            title,
            _CALIBRATION_REMARK,
            ACCURACY_TABLE_HEADER,
            format_accuracy_rows(accuracy_by_regime(files)),
        )
    for seen, (title, remark) in _SECTIONS.items():
        table_rows = [
            _format_file_row(file_score) for file_score in files if _section_key(file_score) == seen
        ]
        header = ("measurements", "file", *_ERROR_COLUMNS, "quantity", "tuned on this table")
        sections += _format_section(title, remark, header, table_rows)
    sections += _format_section(
        "Kernels and kernel classes",
        "These rows enter no step-time figure. The statistics include the fitted rows.",
        ("measurements", "file", "group", *_ERROR_COLUMNS, "fitted rows"),
        [row for file_score in files for row in _format_component_rows(file_score)],
    )
    sections += _format_section(
        "Memory and other quantities of these rows",
        "",
        ("file", "quantity", *_ERROR_COLUMNS),
        [row for file_score in files for row in _format_other_quantity_rows(file_score)],
    )
    sections += _format_section(
        "Other predictors on the same measurements",
        "A figure quoted from another source may cover more rows than are scored here.",
        ("file", "predictor", "rows", "mean", "figure from"),
        [row for file_score in files for row in _format_baseline_rows(file_score)],
    )
    return "\n".join(sections)


def _section_key(file_score: FileScore) -> str:
    if file_score.file.has_components:
        return "components"
    if file_score.file.composed:
        return "composed"
    return file_score.file.seen if file_score.file.seen in _SECTIONS else ""


def _format_section(
    title: str, remark: str, header: Sequence[str], rows: Sequence[Sequence[str]]
) -> Iterator[str]:
    """Yield a section's title, remark and table, or nothing if it has no rows."""
    if not rows:
        return
    yield f"## {title}\n"
    if remark:
        yield f"{remark}\n"
    lines = [header, ["---"] * len(header), *rows]
    yield "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def _format_file_row(file_score: FileScore) -> list[str]:
    file = file_score.file
    comparisons = [row.main for row in file_score.rows if row.main and not row.row.is_fit]
    errors = _format_error_columns(file_score.errors)
    quantity = ", ".join(sorted({f"`{comparison.quantity}`" for comparison in comparisons})) or "–"
    num_fitted = sum(row.row.is_fit for row in file_score.rows)
    fitted_label = pluralize(num_fitted, "row") if num_fitted else ""
    tuning = ": ".join(filter(None, (fitted_label, file.chosen))) or "–"
    return [_format_link(file), _format_file_name(file_score), *errors, quantity, tuning]


def _format_component_rows(file_score: FileScore) -> Iterator[list[str]]:
    file = file_score.file
    if not file.has_components:
        return
    errors = all_row_errors(file_score)
    num_fitted = summarize_groups(file, [(row, error) for row, error in errors if row.is_fit])
    for group, stats in summarize_groups(file, errors).items():
        yield [
            _format_link(file),
            _format_file_name(file_score),
            group or "–",
            *_format_error_columns(stats),
            str(num_fitted[group].rows if group in num_fitted else 0),
        ]


def _format_other_quantity_rows(file_score: FileScore) -> Iterator[list[str]]:
    for quantity, errors in file_score.other_errors().items():
        yield [
            _format_file_name(file_score),
            f"`{quantity}`",
            *_format_error_columns(errors),
        ]


def _format_baseline_rows(file_score: FileScore) -> Iterator[list[str]]:
    for baseline_score in file_score.baselines:
        baseline = baseline_score.baseline
        errors = baseline_score.errors
        num_rows = str((errors.rows if errors else baseline.num_rows) or "–")
        mape = _format_percent(baseline_score.mape)
        yield [_format_file_name(file_score), baseline.name, num_rows, mape, baseline.source or "–"]


def _format_link(file: ScoreFile) -> str:
    return f"[{file.title}]({file.url})" if file.url else file.title


def _format_file_name(file_score: FileScore) -> str:
    return f"`{Path(file_score.file.path).stem}`"


def _format_error_columns(errors: ErrorStats | None) -> list[str]:
    """Format the `_ERROR_COLUMNS`."""
    if errors is None:
        return ["0", *["–"] * (len(_ERROR_COLUMNS) - 1)]
    abs_cells = map(_format_percent, (errors.median, errors.mape, errors.p90))
    signed_cells = [f"{100 * error:+.1f} %" for error in (errors.worst, errors.bias)]
    return [str(errors.rows), *abs_cells, *signed_cells]


def _format_percent(value: float) -> str:
    return f"{100 * value:.1f} %"
