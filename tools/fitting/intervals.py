"""Compute the prediction intervals from the errors on all published measurements.

    python -m tools.fitting.intervals

writes `prediction/intervals/published.json` in about two CPU minutes, and prints the table of
`docs/measurements.md`. `fitting.joint` runs it too. Afterwards, run `make regenerate` to update
the reports that show intervals.

A transformer run is predicted with parameters fitted without its organisation. Other runs count
only if no constant was fitted to them. Some are also predicted with less information (ablated):
without their measured single-device step time, and with the `generic` profile. Each interval is
then widened to cover the first scores of its kind of job.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from typing import Any

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile, ScoreRow
from rehearsal.calibration.scoring.conformal import (
    NO_MIN_BOUNDS,
    ErrorsBySource,
    fit_bounds,
)
from rehearsal.calibration.scoring.coverage import pooled_errors
from rehearsal.calibration.scoring.cross_validation_folds import load_held_out_values
from rehearsal.calibration.scoring.first_score_errors import first_score_bounds
from rehearsal.calibration.scoring.predictions import predict_quantities
from rehearsal.calibration.scoring.row_scores import Comparison, get_source
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.intervals.kinds import (
    WORDS,
    IntervalKind,
    ProfilesByFamily,
    classify_prediction,
    collective_kind,
    has_measured_compute_time,
    kernel_family,
)
from rehearsal.simulator.prediction.intervals.published import (
    FORMAT_VERSION,
    INTERVALS_FILE,
    published,
    widening_factor,
)
from rehearsal.simulator.prediction.intervals.workload_categories import (
    REGIMES,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.connection_and_host_limits import crosses_unmeasured_pcie
from rehearsal.units import Ratio
from tools.fitting.observed_step_times import timed_quantity

_MEASURED_STEP_SECTIONS = ("device_step", "stage_times")
_GENERIC_PROFILE = "generic"
_MAX_ABLATED_ROWS = 12  # per file
_DECIMAL_PLACES = 3
_DOUBLING_EXPOSURE: Mapping[IntervalKind, Ratio] = {"measured-step": 0.1}
"""The fraction of exposed communication at which an interval is twice as wide.

Chosen to give communication-heavy and compute-heavy steps the same coverage.
"""

ErrorsByKind = dict[IntervalKind, dict[str, list[float]]]


def held_out_coverage(
    errors_by_source: ErrorsBySource,
    pool: ErrorsBySource,
    min_bounds: tuple[float, float] = NO_MIN_BOUNDS,
) -> Ratio:
    """Return the mean fraction of an organisation's errors inside the others' interval.

    That interval is extended to include `min_bounds`.
    """
    coverages = []
    for source, errors in errors_by_source.items():
        low, high = fit_bounds(errors_by_source, pool, min_bounds, held_out=source)
        coverages.append(sum(low <= error <= high for error in errors) / len(errors))
    return sum(coverages) / len(coverages)


def find_fitted_profiles(files: Iterable[ScoreFile]) -> ProfilesByFamily:
    """Return the names of the calibration profiles fitted to step times, by model family."""
    names_by_family: dict[str, set[str]] = defaultdict(set)
    for score_file in files:
        for row in score_file.rows:
            plan = _resolve_row_plan(score_file, row) if row.is_fit else None
            if isinstance(plan, ResolvedPlan) and not has_measured_compute_time(plan):
                profile = plan.profile
                if profile.is_layered:
                    continue
                names_by_family[kernel_family(plan.built_model)] |= {profile.name, *profile.bases}
    return {
        model_family: frozenset(profile_names - {_GENERIC_PROFILE})
        for model_family, profile_names in names_by_family.items()
    }


def collect_errors(files: Sequence[ScoreFile], fitted_by_family: ProfilesByFamily) -> ErrorsByKind:
    """Return the time errors of held-out measurements by prediction kind and organisation."""
    errors: ErrorsByKind = defaultdict(lambda: defaultdict(list))
    held_out_values = load_held_out_values()
    with Progress("predicting", sum(len(score_file.rows) for score_file in files)) as progress:
        num_done = 0
        for score_file in files:
            values = held_out_values.get(score_file.organisation)
            ablation_stride = ceil(len(score_file.rows) / _MAX_ABLATED_ROWS)
            for row_index, row in enumerate(score_file.rows):
                progress.update(num_done, row.id)
                num_done += 1
                try:
                    plan = _resolve_row_plan(score_file, row)
                except PlanError:
                    continue
                if has_mixed_devices(plan.cluster):  # no constant is fitted to such runs
                    continue
                is_ablated = row_index % ablation_stride == 0
                for kind, error in _iter_row_errors(
                    score_file, row, plan, values, fitted_by_family, is_ablated=is_ablated
                ):
                    errors[kind][get_source(score_file)].append(error)
    return errors


def _resolve_row_plan(file: ScoreFile, row: ScoreRow) -> ResolvedPlan | CollectivePlan:
    plan = build_row_plan(file, row)
    return resolve_plan(plan) if isinstance(plan, Plan) else plan


def _iter_row_errors(  # noqa: PLR0913 - a row and its context
    file: ScoreFile,
    row: ScoreRow,
    plan: ResolvedPlan | CollectivePlan,
    values: ParameterValues | None,
    fitted_by_family: ProfilesByFamily,
    *,
    is_ablated: bool,
) -> Iterator[tuple[IntervalKind, float]]:
    """Yield (prediction kind, time error) for a measurement and its ablated variants."""
    if timed_quantity(file, row) is None:
        return
    is_layered = isinstance(plan, ResolvedPlan) and plan.profile.is_layered
    # A layered profile is refitted without the source, so even its fitted rows are held out.
    if row.is_fit and not is_layered:
        return
    if isinstance(plan, CollectivePlan):
        # Predictions add the spread between PCIe hosts themselves.
        if not crosses_unmeasured_pcie(plan.build_cluster(), predict_collective(plan).profile):
            yield collective_kind(plan.cluster.nodes), _time_error(file, row, plan, values)
        return
    ablated = _iter_ablated_plans(file, row, plan) if is_ablated and not is_layered else ()
    for variant in [plan, *(other for other in ablated if not other.profile.is_layered)]:
        error = _time_error(file, row, variant, values)
        job = partition_plan(variant.with_profile(build_plan_profile(variant, values or {})))
        kind = classify_prediction(variant, job, fitted_by_family)
        if variant is plan and kind != "assumed":  # the fallback kind has the errors of all runs
            yield "assumed", error
        if kind in _DOUBLING_EXPOSURE:
            # Store errors before widening; each prediction applies its own factor again.
            breakdown = predict(variant, engine="analytical").breakdown
            error /= widening_factor(_DOUBLING_EXPOSURE[kind], breakdown)
        yield kind, error


def _time_error(
    file: ScoreFile,
    row: ScoreRow,
    plan: ResolvedPlan | CollectivePlan,
    values: ParameterValues | None,
) -> float:
    """Return measured / predicted time - 1 for one published measurement."""
    quantity = timed_quantity(file, row)
    assert quantity is not None
    predicted = predict_quantities(plan, has_interval=False, values=values)
    value = predicted.quantity(quantity)
    measured = row.measured[quantity]
    error = Comparison(quantity=quantity, measured=measured, predicted=value).time_error
    assert error is not None
    return error


def _iter_ablated_plans(
    file: ScoreFile, row: ScoreRow, plan: ResolvedPlan
) -> Iterator[ResolvedPlan]:
    """Yield a plan without its measured single-device time, then with the generic profile."""
    if has_measured_compute_time(plan):
        plan = _build_ablated_plan(file, row)
        yield plan
    if plan.profile.name != _GENERIC_PROFILE:
        yield _build_ablated_plan(file, row, _GENERIC_PROFILE)


def _build_ablated_plan(
    file: ScoreFile, row: ScoreRow, profile_name: str | None = None
) -> ResolvedPlan:
    """Build a row's plan without measured compute times or a chosen calibration profile.

    `profile_name` replaces the device's default profile.
    """
    plan_sections: dict[str, Any] = {
        k: v for k, v in file.plan.items() if k not in _MEASURED_STEP_SECTIONS
    }
    overrides = {
        key: value
        for key, value in row.overrides.items()
        if key.partition(".")[0] not in _MEASURED_STEP_SECTIONS and key != "cluster.profile"
    }
    cluster = plan_sections.get("cluster", {})  # rows may set all cluster keys
    plan_sections["cluster"] = {k: v for k, v in cluster.items() if k != "profile"}
    if profile_name is not None:
        overrides["cluster.profile"] = profile_name
    return resolve_plan(Plan.from_mapping(plan_sections, overrides))


def format_intervals_json(errors: ErrorsByKind, fitted_by_family: ProfilesByFamily) -> str:
    """Format the prediction intervals and each organisation's errors as JSON."""
    rounded = {
        kind: {
            source: sorted(round(error, _DECIMAL_PLACES) for error in source_errors)
            for source, source_errors in sorted(errors_by_source.items())
        }
        for kind, errors_by_source in errors.items()
    }
    content = {
        "format": FORMAT_VERSION,
        "fitted": {
            model_family: sorted(profile_names)
            for model_family, profile_names in sorted(fitted_by_family.items())
        },
        "kinds": {
            kind: _build_interval_record(kind, rounded)
            for kind in WORDS
            if kind in errors or kind in REGIMES
        },
    }
    return _format_json(content) + "\n"


def _build_interval_record(
    kind: IntervalKind, errors: Mapping[IntervalKind, ErrorsBySource]
) -> dict[str, Any]:
    errors_by_source = errors.get(kind, {})
    pool = pooled_errors(kind, errors)
    min_bounds = first_score_bounds(kind)
    low, high = fit_bounds(errors_by_source, pool, min_bounds)
    record: dict[str, Any] = {"low": low, "high": high}
    if kind in _DOUBLING_EXPOSURE:
        record["twice_at"] = _DOUBLING_EXPOSURE[kind]
    # Without rows of its own, a regime is tested on those of all regimes.
    record["covered"] = held_out_coverage(errors_by_source or pool, pool, min_bounds)
    rounded = {key: round(value, _DECIMAL_PLACES) for key, value in record.items()}
    return rounded | {"errors": errors_by_source}


def _format_json(value: object, indent: str = "") -> str:
    """Format JSON with nested objects expanded and other values on one line."""
    if not isinstance(value, dict):
        return json.dumps(value)
    inner_indent = f"{indent} "
    entries = (
        f"{inner_indent}{json.dumps(key)}: {_format_json(item, inner_indent)}"
        for key, item in value.items()
    )
    return "{\n" + ",\n".join(entries) + f"\n{indent}}}"


def format_intervals_table() -> str:
    """Format the stored intervals as the table of `docs/measurements.md`."""
    stored = published()
    lines = [
        "| kind | predictions of | interval | rows | sources | inside |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for kind, interval in stored.intervals.items():
        errors = stored.errors[kind]
        num_rows = sum(map(len, errors.values()))
        bounds = f"{100 * interval.low:+.0f} … {100 * interval.high:+.0f} %"
        if kind in stored.twice_at:
            exposed = f"{100 * stored.twice_at[kind]:.0f} % exposed communication"
            bounds += f", twice as wide at {exposed}"
        coverage_text = f"{100 * stored.covered[kind]:.0f} %" if errors else ""
        cells = (f"`{kind}`", WORDS[kind], bounds, str(num_rows), str(len(errors)), coverage_text)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Write the intervals file and print the table of `docs/measurements.md`."""
    score_files = [
        score_file for score_file in read_score_files([PUBLISHED_DIR]) if not score_file.composed
    ]
    fitted_by_family = find_fitted_profiles(score_files)
    errors = collect_errors(score_files, fitted_by_family)
    write_text(INTERVALS_FILE, format_intervals_json(errors, fitted_by_family))
    published.cache_clear()
    sys.stdout.write(format_intervals_table())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.parse_args()
    main()
