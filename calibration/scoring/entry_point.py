"""`score`: compare predictions with the measurements in score files."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.scoring.file_scores import FileScore
from rehearsal.calibration.scoring.report import ScoreReport
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor


def score(
    files: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (),
    *,
    rows: bool = False,
    on: str | None = None,
) -> ScoreReport:
    """Compare predictions with measurements, as `simulate score` does.

    The result has `findings`, `text()`, `markdown()` and `to_json()`.

    Args:
        files: score files, folders or glob patterns. Default: all bundled tables, which takes
            minutes.
        rows: list every measured row, not only the summary.
        on: as for `scale`; it applies to the bundled tables.

    Raises:
        PlanError: lists every issue of every file.
    """
    paths = [files] if isinstance(files, str | os.PathLike) else files
    return score_files(paths, rows=rows) if paths else _score_bundled_files(on, rows=rows)


def format_summary_cells(file: FileScore) -> tuple[str, str, str, str]:
    """Return the name, median error, row count and title of a file of measured runs."""
    errors = file.errors
    median, num_rows = (f"{errors.median:.1%}", errors.rows) if errors else ("-", 0)
    return Path(file.file.path).stem, median, str(num_rows), file.file.title


def _score_bundled_files(on: str | None, *, rows: bool) -> ScoreReport:
    """Compare predictions with all bundled published measurements, in parallel.

    Each result is printed to stderr as it completes, so an interrupt loses nothing.
    """
    paths = sorted(PUBLISHED_DIR.glob("*.toml"))
    reports: dict[Path, ScoreReport] = {}
    is_interrupted = True
    with suppress(KeyboardInterrupt), SweepExecutor(on, start_parallel=True) as worker_pool:
        tasks = [[path] for path in paths]
        for index, report in worker_pool.map_unordered(partial(score_files, rows=rows), tasks):
            reports[paths[index]] = report
            name, median, num_rows, _ = format_summary_cells(report.files[0])
            progress_text = f"{len(reports)} of {len(paths)}"
            sys.stderr.write(f"{progress_text}: {name}, median {median}, rows {num_rows}\n")
        is_interrupted = False
    if not reports:
        raise KeyboardInterrupt
    file_scores = tuple(reports[path].files[0] for path in paths if path in reports)
    report = reports[next(iter(reports))]
    return replace(report, files=file_scores, is_interrupted=is_interrupted)
