"""Check that a faster simulator still gives the same answers to generated sweeps and searches.

Record the answers of each checkout, and then compare the two files:

    python -m benchmarks.changes.same_answers record 0 100 --checkout OTHER > before.jsonl
    python -m benchmarks.changes.same_answers record 0 100 > after.jsonl
    python -m benchmarks.changes.same_answers compare before.jsonl after.jsonl

Step times must agree within 1 %, or within the larger of their standard errors. Thresholds and the
winners' GPU counts must be equal.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import build_parser
from benchmarks.changes.generated_questions import KINDS
from benchmarks.timing import checkout_environment

TOLERANCE = 0.01


def describe_point(point: Any) -> dict[str, Any] | None:
    """Return the figures of a point that are compared; None if it has no prediction."""
    if point is None or point.measures is None:
        return None
    return {
        "size": [point.devices, point.plan.batch.global_],
        "time": point.measures.step_time_s,
        "error": point.measures.standard_error_s or 0.0,
    }


def record_answer(seed: int) -> dict[str, Any]:
    """Ask the question of a seed, and return its figures."""
    ask = KINDS[seed % len(KINDS)]
    start_time = time.process_time()
    result = ask(Random(seed))
    if ask.__name__.startswith("sweep"):
        points = {str(point.settings): point for point in result.points}
    elif hasattr(result, "results"):
        points = {str(row.settings): row.point for row in result.results}
        points["winner"] = next((row.point for row in result.ranked), None)
    else:
        points = {"winner": next(iter(result.ranked), None)}
    return {
        "seed": seed,
        "kind": ask.__name__,
        "points": {name: describe_point(point) for name, point in points.items()},
        "thresholds": [threshold.value for threshold in result.thresholds],
        "cpu": time.process_time() - start_time,
    }


def iter_differences(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """Describe where two answers to one question disagree."""
    if old["thresholds"] != new["thresholds"]:
        yield f"thresholds {old['thresholds']} -> {new['thresholds']}"
    for name, before in old["points"].items():
        after = new["points"][name]
        if before == after:
            continue
        if not (before and after) or before["size"] != after["size"]:
            yield f"{name}: {before} -> {after}"
            continue
        change = after["time"] / before["time"] - 1
        error = max(before["error"], after["error"]) / before["time"]
        if abs(change) > max(TOLERANCE, error):
            yield f"{name}: step time {change:+.1%}, standard error {error:.1%}"


def load_answers(path: Path) -> dict[int, dict[str, Any]]:
    """Return recorded answers by seed."""
    answers = map(json.loads, path.read_text("utf-8").splitlines())
    return {answer["seed"]: answer for answer in answers}


def compare(before: Path, after: Path) -> None:
    """Print each difference, and a summary for each kind of question."""
    old_answers = load_answers(before)
    new_answers = load_answers(after)
    totals: dict[str, Counter[str]] = {}
    for seed in sorted(old_answers.keys() & new_answers.keys()):
        old, new = old_answers[seed], new_answers[seed]
        differences = [*iter_differences(old, new)]
        for difference in differences:
            print(f"seed {seed}: {difference}")
        total = totals.setdefault(old["kind"], Counter())
        total.update(asked=1, same=int(not differences), old=old["cpu"], new=new["cpu"])
    for kind, total in totals.items():
        share = total["new"] / total["old"]
        print(f"{kind}: {total['same']} of {total['asked']} agree, in {share:.0%} of the CPU time")


def main() -> None:
    """Record answers, or compare two records."""
    parser = build_parser(__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    record = commands.add_parser("record", help="print the answers as JSON Lines")
    record.add_argument("first", type=int, help="the first seed")
    record.add_argument("stop", type=int, help="the seed after the last one")
    record.add_argument("--checkout", type=Path, help="answer with this checkout's code")
    commands.add_parser("compare", help="print the differences").add_argument(
        "files", nargs=2, type=Path
    )
    options = parser.parse_args()
    if options.command == "compare":
        compare(*options.files)
        return
    if options.checkout:
        command = [sys.executable, "-P", __file__, "record", str(options.first), str(options.stop)]
        environment = os.environ | checkout_environment(options.checkout)
        sys.exit(subprocess.call(command, env=environment))
    with TemporaryDirectory() as cache_dir:
        os.environ.update(XDG_CACHE_HOME=cache_dir, LOKY_MAX_CPU_COUNT="1")
        for seed in range(options.first, options.stop):
            print(json.dumps(record_answer(seed)), flush=True)


if __name__ == "__main__":
    main()
