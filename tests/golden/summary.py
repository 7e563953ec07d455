"""Summarize how the generated files differ from the last commit, for its successor's message."""

import re
import subprocess
import textwrap
from collections import Counter
from pathlib import Path
from statistics import median

from tests.calibration.scoring.measurements_page import (
    MAX_UNEXPLAINED_POINTS,
    MEASUREMENTS_PAGE,
    list_regressions,
)
from tests.golden.small_plans import REPORTS_FILE, parse_reports

ROOT = Path(__file__).parents[2]
QUANTITIES = {"Time": "(?:step|collective)_time_s", "Peak memory": "memory_peak_bytes"}
MAX_LISTED = 6


def run_git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, encoding="utf-8")


def read_old_and_new(path):
    return run_git("show", f"HEAD:./{path.relative_to(ROOT).as_posix()}"), path.read_text("utf-8")


def summarize_changes():
    """Return the summary. It compares with the last commit, so a second run repeats it."""
    regressions = list_regressions(*read_old_and_new(MEASUREMENTS_PAGE))
    generated = ["tests/golden", "tests/plans/expected", "plans/*.json", "docs", "README.md"]
    files = run_git("diff", "--name-only", "HEAD", "--", *generated).splitlines()
    lines = [
        *summarize_reports(*map(parse_reports, read_old_and_new(REPORTS_FILE))),
        f"Tables more than {MAX_UNEXPLAINED_POINTS} points worse: {join_first(regressions)}",
        f"Changed files: {join_first(group_by_folder(files))}",
    ]
    return "".join(f"{textwrap.fill(line, 100, subsequent_indent='  ')}\n" for line in lines)


def summarize_reports(old, new):
    """Yield lines on the plans that moved, given the lines of their old and new reports."""
    common = [name for name in new if name in old]
    moved = [name for name in common if old[name] != new[name]]
    yield f"{len(moved)} of {len(common)} plans moved."
    for title, key in QUANTITIES.items():
        values = find_changed_values(old, new, moved, key)
        changes = {
            name: float(after) / float(before) - 1 for name, (before, after) in values.items()
        }
        yield f"{title}: {describe_changes(changes)}"
    verdicts = find_changed_values(old, new, moved, "fits")
    texts = [f"{name} ({before} -> {after})" for name, (before, after) in verdicts.items()]
    yield f"Verdicts that changed: {join_first(texts)}"


def find_changed_values(old, new, names, key):
    """Return the old and new value of a key, for the named plans in which they differ."""
    pattern = re.compile(rf"\b{key} ([^,]+)")
    matches = {name: [pattern.search(reports[name][0]) for reports in (old, new)] for name in names}
    return {
        name: (before[1], after[1])
        for name, (before, after) in matches.items()
        if before and after and before[1] != after[1]
    }


def describe_changes(changes):
    if not changes:
        return "none moved"
    largest = sorted(changes, key=lambda name: -abs(changes[name]))[:3]
    texts = [f"{100 * changes[name]:+.3g} % ({name})" for name in largest]
    typical = 100 * median(map(abs, changes.values()))
    return f"{len(changes)} moved, median {typical:.2g} %, largest {', '.join(texts)}"


def group_by_folder(files):
    """Replace the files of a folder with their count, if there are several."""
    counts = Counter(Path(name).parent for name in files)
    texts = (
        f"{counts[Path(name).parent]} in {Path(name).parent}/"
        if counts[Path(name).parent] > 1
        else name
        for name in files
    )
    return list(dict.fromkeys(texts))


def join_first(texts):
    others = [f"and {len(texts) - MAX_LISTED} more"] if len(texts) > MAX_LISTED else []
    return "; ".join([*texts[:MAX_LISTED], *others]) or "none"
