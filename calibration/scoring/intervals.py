"""Measure the intervals that predictions come with, on all published rows.

    python -m rehearsal.calibration.scoring.intervals

writes `prediction/intervals/published.json` in three minutes of processor time, and
prints the table of `docs/accuracy.md`. It is to be run again when predictions have
changed; `python -m tests.plans` then writes the reports that show intervals.

Each row outside the fits counts as its plan is written. Some of each file also count as
they would be predicted if less were known: without the measured step, and with the
profile `generic`, as if nobody had measured the device. So a kind of prediction has the
errors of many more sources than those that happen to be of it.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from pathlib import Path
from typing import Any

from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.score_files.records import QUANTITIES, Row, ScoreFile
from rehearsal.calibration.scoring.conformal import coverage, interval
from rehearsal.calibration.scoring.coverage import source_of
from rehearsal.calibration.scoring.predictions import predict
from rehearsal.calibration.scoring.score import row_plan
from rehearsal.calibration.scoring.scores import Comparison, is_timed
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.intervals.kinds import (
    WORDS,
    Kind,
    collective_kind,
    is_paced,
    kind_of,
    network_of,
)
from rehearsal.simulator.prediction.intervals.published import (
    FILE,
    FORMAT,
    published,
    widening,
)
from rehearsal.simulator.prediction.step.job import plan_profile
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_PUBLISHED = Path(__file__).parents[1] / "published"
_PACES = ("device_step", "stage_times")
_GENERAL = "generic"
_LESS_KNOWN = 12  # rows of a file that are predicted as if less were known, at most
_DIGITS = 3  # of an error
_TWICE_AT: Mapping[Kind, Ratio] = {"measured-step": 0.1}
"""Share of a step that waits for messages where its interval is twice as wide.

Chosen so that an interval holds as many steps that send much as such that send little.
"""

Fitted = Mapping[str, frozenset[str]]
Errors = dict[Kind, dict[str, list[float]]]


def fitted_profiles(files: Iterable[ScoreFile]) -> Fitted:
    """Profiles with constants that were fitted on steps, by kind of network."""
    names: dict[str, set[str]] = defaultdict(set)
    for file in files:
        for row in file.rows:
            plan = row_plan(file, row) if row.is_fit else None
            if isinstance(plan, Plan) and not is_paced(plan):
                profile = _profile(plan)
                names[network_of(plan.build_model())] |= {profile.name, *profile.bases}
    return {network: frozenset(on - {_GENERAL}) for network, on in names.items()}


def measured_errors(files: Sequence[ScoreFile], fitted: Fitted) -> Errors:
    """Errors of rows outside the fits, by kind of prediction and source."""
    errors: Errors = defaultdict(lambda: defaultdict(list))
    with Progress("predicting", sum(len(file.rows) for file in files)) as progress:
        done = 0
        for file in files:
            every = ceil(len(file.rows) / _LESS_KNOWN)
            for number, row in enumerate(file.rows):
                progress.show(done, row.id)
                done += 1
                if row.is_fit:
                    continue
                plan = row_plan(file, row)
                plans = [plan]
                if isinstance(plan, Plan) and number % every == 0:
                    plans += _less_known(file, row, plan)
                for place, each in enumerate(plans):
                    error = _error(file, row, each)
                    if error is None:
                        break
                    kinds = {_kind(each, fitted)}
                    if isinstance(plan, Plan) and place == 0:
                        kinds.add("assumed")
                    for kind in kinds:
                        scaled = error / _widening(each, kind)
                        errors[kind][source_of(file)].append(scaled)
    return errors


def _widening(plan: Plan | CollectivePlan, kind: Kind) -> Ratio:
    """How many times as wide as without messages the interval of a plan is."""
    twice_at = _TWICE_AT.get(kind)
    if twice_at is None or isinstance(plan, CollectivePlan):
        return 1.0
    return widening(twice_at, simulate(plan, engine="analytical").breakdown)


def _error(file: ScoreFile, row: Row, plan: Plan | CollectivePlan) -> float | None:
    """Measured ÷ predicted time of a row - 1; None if it has none."""
    timed = [name for name in QUANTITIES if name in row.measured and is_timed(name)]
    if not timed:
        return None
    quantity = file.quantity if file.quantity in timed else timed[0]
    value = predict(plan, has_interval=False).quantity(quantity)
    measured = row.measured[quantity]
    return Comparison(quantity=quantity, measured=measured, predicted=value).time_error


def _less_known(file: ScoreFile, row: Row, plan: Plan) -> Iterator[Plan]:
    """A row's plan without a measured step, and on a device that nobody measured."""
    if is_paced(plan):
        plan = _forgotten(file, row)
        yield plan
    if _profile(plan).name != _GENERAL:
        yield _forgotten(file, row, _GENERAL)


def _forgotten(file: ScoreFile, row: Row, profile: str | None = None) -> Plan:
    """A row's plan without a measured step, and with another profile.

    Args:
        file, row: that say it.
        profile: its name; the device's own if left out.
    """
    tables: dict[str, Any] = {k: v for k, v in file.plan.items() if k not in _PACES}
    overrides = {
        key: value
        for key, value in row.overrides.items()
        if key.partition(".")[0] not in _PACES and key != "cluster.profile"
    }
    cluster = tables.get("cluster", {})  # rows may say all of it
    tables["cluster"] = {k: v for k, v in cluster.items() if k != "profile"}
    if profile is not None:
        overrides["cluster.profile"] = profile
    return Plan.from_mapping(tables, overrides)


def _profile(plan: Plan) -> Profile:
    return plan_profile(plan, plan.build_cluster())


def _kind(plan: Plan | CollectivePlan, fitted: Fitted) -> Kind:
    if isinstance(plan, CollectivePlan):
        return collective_kind(plan.cluster.nodes)
    cluster = plan.build_cluster()
    return kind_of(plan, plan.build_model(), cluster, _profile(plan), fitted)


def stored_text(errors: Errors, fitted: Fitted) -> str:
    """Intervals and the errors that they are made of, as JSON with a line a source."""
    content = {
        "format": FORMAT,
        "fitted": {network: sorted(on) for network, on in sorted(fitted.items())},
        "kinds": {
            kind: _kind_table(kind, errors[kind]) for kind in WORDS if kind in errors
        },
    }
    return _lines(content) + "\n"


def _kind_table(kind: Kind, sources: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    rounded = {
        source: sorted(round(error, _DIGITS) for error in errors)
        for source, errors in sorted(sources.items())
    }
    low, high = interval(rounded.values())
    return {
        "low": round(low, _DIGITS),
        "high": round(high, _DIGITS),
        **({"twice_at": _TWICE_AT[kind]} if kind in _TWICE_AT else {}),
        "covered": round(coverage(rounded), _DIGITS),
        "errors": rounded,
    }


def _lines(value: object, indent: str = "") -> str:
    """JSON with a line for everything that is no table."""
    if not isinstance(value, dict):
        return json.dumps(value)
    deeper = f"{indent} "
    entries = (
        f"{deeper}{json.dumps(key)}: {_lines(each, deeper)}"
        for key, each in value.items()
    )
    return "{\n" + ",\n".join(entries) + f"\n{indent}}}"


def table_text() -> str:
    """Table of the stored intervals for `docs/accuracy.md`."""
    stored = published()
    lines = [
        "| kind | predictions of | interval | rows | sources | inside |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for kind, given in stored.intervals.items():
        errors = stored.errors[kind]
        rows = sum(map(len, errors.values()))
        ends = f"{100 * given.low:+.0f} … {100 * given.high:+.0f} %"
        if kind in stored.twice_at:
            exposed = f"{100 * stored.twice_at[kind]:.0f} % exposed communication"
            ends += f", twice as wide at {exposed}"
        share = f"{100 * stored.covered[kind]:.0f} %"
        cells = (f"`{kind}`", WORDS[kind], ends, str(rows), str(len(errors)), share)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Write the file, and print the table of `docs/accuracy.md`."""
    files = [file for file in read_score_files([_PUBLISHED]) if not file.composed]
    fitted = fitted_profiles(files)
    write_text(FILE, stored_text(measured_errors(files, fitted), fitted))
    published.cache_clear()
    sys.stdout.write(table_text())


if __name__ == "__main__":
    main()
