"""Parse score files, which pair published measurements with their plans.

    table = "runs.csv"                        # or [[row]] entries, see below
    fit_every = 3                             # rows 0, 3, 6 ... were used in fitting
    group_by = ["cluster.device"]             # statistics and bounds for each value of these keys
    [meta]                                    # title, source, url, quantity, ...
    organisation = "NVIDIA"                   # who measured; held out as a whole
    seen = "form"                             # or settings, nothing: see ScoreFile
    chosen = "NVLink 3"                       # what was tuned on these rows
    composed = "why"                          # only if times are sums of parts
    [plan.model]                              # the base plan that all rows share
    [columns]                                 # maps CSV columns to keys
    hidden = "model.hidden"
    time_ms = { to = "measured.step_time_s", scale = 0.001 }
    [derived]                                 # plan keys as multiples of a column
    "cluster.nodes" = { from = "gpus", divide_by = 8 }
    [baselines]                               # other predictors' MAPE, as a fraction
    [bounds]                                  # limits on the absolute errors, as fractions
    median = 0.1                              # also mape, p90, worst
    rows = { "small GEMM" = 0.6 }             # a known miss, which the other bounds then ignore
    [[row]]
    id = "8 devices"
    set = { "parallelism.tensor" = 8 }
    measured = { step_time_s = 1.23 }
    fit = true                                # used in fitting; default false
    outcome = "oom"                           # instead of `measured`; also a column

Components have their own files. With `[plan.kernel]` (see `kernel_plan`), rows measure
`kernel_time_s`. With a training plan, they may measure a step's GPU time per kernel class, such as
`gemm_time_s`; each class becomes a row.

A malformed file raises `PlanError`, with `file:line:column` for each issue. A row with an invalid
plan does not: the score report counts such rows.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from rehearsal.calibration.score_files.csv_rows import parse_csv_rows
from rehearsal.calibration.score_files.kernel_plan import is_kernel_plan
from rehearsal.calibration.score_files.number_parsing import parse_positive
from rehearsal.calibration.score_files.parse_context import ParseContext, locate_issue
from rehearsal.calibration.score_files.records import (
    CLASS_QUANTITIES,
    CONSTANT_MFU,
    KERNEL_QUANTITY,
    QUANTITIES,
    SPEEDUPS,
    Baseline,
    ScoreFile,
    ScoreRow,
)
from rehearsal.calibration.score_files.schema import RowTable, ScoreTables
from rehearsal.parsing.csv_reader import CsvError, CsvTable, read_csv_table
from rehearsal.parsing.long_numbers import find_long_number
from rehearsal.parsing.name_matching import closest_name, format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.parsing.validation_errors import InvalidKeysError, KeyIssue, validate_section
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.planning.text.file_references import resolve_override_paths, resolve_paths
from rehearsal.simulator.planning.text.parser import load_toml
from rehearsal.simulator.planning.text.toml_positions import KeyPath

_CSV_ONLY_KEYS = ("columns", "derived", "fit_every", "fit_rows")
_META_TEXT_KEYS = ("organisation", "url", "seen", "chosen", "composed")
_ROW_ENTRY_KEYS = ("id", "set", "measured", "fit", "relative_to")
_ROW_HEADER = re.compile(r"^[ \t]*\[\[[ \t]*row[ \t]*\]\]", re.MULTILINE)


def _parse_row_entries(context: ParseContext) -> list[ScoreRow]:
    """Parse a file's [[row]] entries, in order."""
    row_tables = context.tables.row
    text = context.text
    line_numbers = [
        text.count("\n", 0, header.start()) + 1 for header in _ROW_HEADER.finditer(text)
    ]
    if len(line_numbers) != len(row_tables):  # inline syntax, such as row = [{...}]
        line_numbers = [1] * len(row_tables)
    return [
        _parse_row_entry(context, index, row_table, f"{context.source}:{line_number}:1")
        for index, (row_table, line_number) in enumerate(zip(row_tables, line_numbers, strict=True))
    ]


def _parse_row_entry(context: ParseContext, index: int, row: RowTable, location: str) -> ScoreRow:
    path = ("row", index)
    # A row may have remarks under any key, unless the key looks like a misspelt known one.
    for key, remark in (row.model_extra or {}).items():
        if not isinstance(remark, str) or closest_name(key, _ROW_ENTRY_KEYS):
            hint = f"{format_choices(key, _ROW_ENTRY_KEYS)}; other keys must be text remarks"
            context.add_issue((*path, key), f"unknown key {format_value(key)}", hint)
    overrides: dict[str, Any] = {}
    for name, value in _flatten_keys(row.set):
        key = context.check_plan_key(name, (*path, "set", name))
        if key in overrides:
            context.add_issue((*path, "set", name), f"sets {key} again", "remove one of the two")
        overrides[key] = value

    # A row needs measurements, unless its run was OOM.
    is_oom = row.outcome.lower() == "oom"
    if "measured" not in row.model_fields_set and not is_oom:
        hint = 'add measured = { step_time_s = ... }, or outcome = "oom"'
        context.add_issue((*path, "measured"), "is missing", hint)
    measured = dict(row.measured)
    # The reference row may be named in the row, among its measurements, or for the whole file.
    measured_relative_to = str(measured.pop("relative_to", ""))
    return ScoreRow(
        id=f"row {index + 1}" if row.id is None else row.id,
        location=location,
        overrides=overrides,
        measured={
            name: _parse_measured_value(context, name, value, (*path, "measured", name))
            for name, value in measured.items()
        },
        is_fit=row.fit,
        relative_to=row.relative_to or measured_relative_to or context.tables.relative_to,
        is_oom=is_oom,
    )


def _parse_measured_value(context: ParseContext, name: str, value: object, path: KeyPath) -> float:
    """Parse a measurement in SI units, or record an issue and return 1."""
    if not context.check_quantity(name, path):
        return 1.0
    try:
        return parse_positive(value, QUANTITIES.get(name, "s"))
    except ValueError as error:
        context.add_issue(path, str(error))
        return 1.0


def _flatten_keys(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) pairs from nested or already dotted tables."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten_keys(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def read_score_files(paths: Iterable[str | os.PathLike[str]]) -> list[ScoreFile]:
    """Read score files, given as files, folders or glob patterns.

    Raises:
        PlanError: Lists every issue of every file.
    """
    score_files: list[ScoreFile] = []
    issues: list[PlanIssue] = []
    invalid_paths: list[str] = []
    for path in _expand_paths(paths):
        try:
            score_files.append(read_score_file(path))
        except PlanError as error:
            issues += [_with_location(issue, error.source) for issue in error.faults]
            invalid_paths.append(error.source)
    if issues:
        raise PlanError(issues, ", ".join(dict.fromkeys(invalid_paths)))
    return score_files


def _with_location(issue: PlanIssue, source: str) -> PlanIssue:
    """Return an issue that includes its file, line and column."""
    location = issue.override or f"{source}:{issue.line or 1}:{issue.column or 1}"
    return replace(issue, override=location)


def _expand_paths(paths: Iterable[str | os.PathLike[str]]) -> Iterator[Path]:
    for path_or_pattern in paths:
        path = Path(path_or_pattern)
        if path.is_dir():
            files = sorted(path.glob("*.toml"))
            message = "is a directory with no score files (*.toml)"
        elif not path.exists() and any(wildcard in path.name for wildcard in "*?["):
            files = sorted(path.parent.glob(path.name))
            message = "this pattern matches no file"
        else:
            files = [path]
            message = ""
        if not files:
            raise PlanError([PlanIssue("file", message)], str(path))
        yield from files


def read_score_file(path: str | os.PathLike[str]) -> ScoreFile:
    """Read one score file.

    Raises:
        PlanError: Lists every issue in the file and its CSV table.
    """
    file_name = os.fspath(path)
    try:
        text, mapping = load_toml(path)
    except PlanError as error:
        raise PlanError(map(_reword_for_score_file, error.faults), file_name) from None
    if number := find_long_number(text, has_comments=True):
        issue = PlanIssue("file", number.problem, "", number.line, number.column)
        raise PlanError([issue], file_name)
    context = ParseContext(file_name, text, _validate_tables(mapping, text, file_name))
    score_file = _parse_score_file(context)
    if context.issues:
        raise PlanError(context.issues, file_name)
    return score_file


def _reword_for_score_file(issue: PlanIssue) -> PlanIssue:
    """Reword a file error whose text refers to plans."""
    if issue.problem == "is empty":
        return replace(issue, hint="a score file needs [plan] and rows")
    message = issue.problem.replace("not a plan", "not a score file")
    hint = issue.hint.replace("plans", "files")
    return replace(issue, problem=message, hint=hint)


def _validate_tables(mapping: Mapping[str, Any], text: str, file_name: str) -> ScoreTables:
    """Check which keys a file has, and their types."""
    if "plan" not in mapping and {"model", "cluster"} & mapping.keys():
        hint = "run `simulate FILE` to predict it, or put it under [plan] in a score file"
        raise PlanError([PlanIssue("", "is a plan, not a score file", hint, 1, 1)], file_name)
    issues = list(_find_structure_issues(mapping))
    try:
        tables = validate_section(ScoreTables, mapping)
    except InvalidKeysError as error:
        issues = [*error.issues, *issues]
    else:
        if not issues:
            return tables
    raise PlanError([locate_issue(issue, text) for issue in issues], file_name)


def _find_structure_issues(mapping: Mapping[str, Any]) -> Iterator[KeyIssue]:
    """Yield an issue for each top-level key that is missing or conflicts with another."""
    if "plan" not in mapping:
        yield KeyIssue(("plan",), "the table is missing", "add [plan.model]")
    if "table" in mapping and "row" in mapping:
        problem = "has both a CSV `table` and [[row]] entries"
        yield KeyIssue(("row",), problem, "keep one of the two")
    elif "row" in mapping:
        for key in _CSV_ONLY_KEYS:
            if key in mapping:
                hint = "fit = true belongs in [[row]]" if "fit" in key else ""
                yield KeyIssue(
                    (key,), "only applies to a CSV `table`, and this file has none", hint
                )
    elif "table" not in mapping:
        yield KeyIssue((), "there are no rows", "add [[row]], or table = FILE")
    elif "fit_every" in mapping and "fit_rows" in mapping:
        yield KeyIssue(("fit_rows",), "cannot be combined with fit_every", "remove one of them")


def _parse_score_file(context: ParseContext) -> ScoreFile:
    """Parse a file. The result is complete only if no issue was recorded."""
    tables = context.tables
    folder = Path(context.source).parent
    if tables.table is None:
        rows = _parse_row_entries(context)
    else:
        rows = parse_csv_rows(context, _read_csv(folder / tables.table, context.source))
    _check_references(context, rows)
    _check_component_quantities(context, rows)
    rows = [class_row for row in rows for class_row in _split_kernel_classes(row)]
    _check_bounded_rows(context, rows)
    meta = tables.meta
    quantity = str(meta.get("quantity"))
    return ScoreFile(
        path=context.source,
        title=str(meta.get("title", Path(context.source).stem)),
        plan=resolve_paths(resolve_aliases(tables.plan), folder),
        rows=tuple(
            replace(row, overrides=resolve_override_paths(row.overrides, folder)) for row in rows
        ),
        quantity=quantity if quantity in QUANTITIES else "",
        baselines=tuple(_parse_baselines(context, rows)),
        notes=tables.notes,
        text=context.text,
        group_by=tuple(context.check_plan_key(key, ("group_by",)) for key in tables.group_by),
        bounds=tables.bounds,
        **{key: str(meta.get(key, "")) for key in _META_TEXT_KEYS},
    )


def _check_component_quantities(context: ParseContext, rows: list[ScoreRow]) -> None:
    """Report the first quantity that does not belong in this kind of file."""
    plan = context.tables.plan
    is_kernel = is_kernel_plan(plan)
    measurements = [(row, name) for row in rows for name in row.measured if name in QUANTITIES]
    has_classes = any(name in CLASS_QUANTITIES for _, name in measurements)
    for row, name in measurements:
        if is_kernel and name != KERNEL_QUANTITY:
            problem = "is not a quantity of a kernel"
            hint = f"allowed: {KERNEL_QUANTITY}"
        elif name == KERNEL_QUANTITY and not is_kernel:
            problem = "needs a kernel"
            hint = "add the table [plan.kernel]"
        elif has_classes and "collective" in plan:
            problem = "kernel classes need a training plan"
            hint = "remove [plan.collective]"
        elif has_classes and name not in CLASS_QUANTITIES:
            problem = "cannot share a file with kernel classes"
            hint = "move it to its own file"
        else:
            continue
        context.add_issue_at(row.location, f"measured.{name}", problem, hint)
        return


def _split_kernel_classes(row: ScoreRow) -> list[ScoreRow]:
    """Return one row for each kernel class that `row` measures, or else the row itself."""
    return [
        replace(row, id=f"{row.id}: {name.removesuffix('_time_s')}", measured={name: time})
        for name, time in row.measured.items()
        if name in CLASS_QUANTITIES
    ] or [row]


def _read_csv(path: Path, score_file_name: str) -> CsvTable:
    """Read a score file's CSV table; its errors count as those of the score file."""
    try:
        return read_csv_table(path)
    except CsvError as error:
        issues = [
            PlanIssue("table", problem, hint, override=f"{path}:{line}:1")
            for line, problem, hint in error.args
        ]
        raise PlanError(issues, score_file_name) from None


def _check_references(context: ParseContext, rows: list[ScoreRow]) -> None:
    row_ids: set[str] = set()
    for row in rows:
        if row.id in row_ids:
            context.add_issue_at(row.location, "id", f"{format_value(row.id)} is used by two rows")
        row_ids.add(row.id)
    for row in rows:
        speedup_name = next((name for name in SPEEDUPS if name in row.measured), None)
        if speedup_name and row.relative_to not in row_ids:
            message = (
                f"of row {row.id} is relative to {format_value(row.relative_to)}, which is"
                " not a row id"
            )
            hint = 'add relative_to = "ID" with the id of the baseline row'
            if row.relative_to:
                hint = format_choices(row.relative_to, sorted(row_ids))
            context.add_issue_at(row.location, speedup_name, message, hint)


def _check_bounded_rows(context: ParseContext, rows: list[ScoreRow]) -> None:
    row_ids = [row.id for row in rows]
    for row_id in context.tables.bounds.rows:
        if rows and row_id not in row_ids:
            message = f"{format_value(row_id)} is not a row id"
            context.add_issue(("bounds", "rows", row_id), message, format_choices(row_id, row_ids))


def _parse_baselines(context: ParseContext, rows: list[ScoreRow]) -> Iterator[Baseline]:
    for name, baseline in context.tables.baselines.items():
        if baseline.compute and not any(row.is_fit for row in rows):
            hint = "mark rows with fit = true, or set fit_every"
            context.add_issue(("baselines", name), "needs rows to fit on, but none is marked", hint)
        elif not baseline.compute and baseline.mape is None:
            hint = f'add mape = 0.1, or compute = "{CONSTANT_MFU}"'
            context.add_issue(("baselines", name, "mape"), "is missing", hint)
        yield Baseline(
            name=name,
            mape=None if baseline.compute else baseline.mape,
            num_rows=baseline.rows if type(baseline.rows) is int else None,
            source=baseline.source,
            compute=baseline.compute,
        )
