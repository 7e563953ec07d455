"""Records of a validation study: a random plan, its prediction and its measurement.

All predictions are saved before the first run, and the file is rewritten after each run. Resuming
matches rows by plan and never drops one.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

from rehearsal.calibration.scoring.error_statistics import ErrorStats, summarize
from rehearsal.simulator.errors import RehearsalError
from rehearsal.units import Count, Ratio, Seconds
from tools.studies import results_file

_DECIMAL_PLACES = 5
_CONTENTION_THRESHOLD: Ratio = 1.05
_UNCONTENDED_KEYS = ("unshared_s", "alone_s")

PlanTable = dict[str, Any]


class SampledPlan(NamedTuple):
    """A randomly drawn plan: its name, its kind of parallelism and its TOML sections."""

    name: str
    kind: str
    tables: PlanTable


class StudyMeasurement(NamedTuple):
    """The measured step times of a run [s], and its other metrics by name."""

    step_times: tuple[Seconds, ...]
    metrics: Mapping[str, Any]

    @property
    def median_time(self) -> Seconds:
        """The median step time [s]."""
        return median(self.step_times)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class StudyRow:
    """One plan of a validation study, with its predicted and measured step times.

    Fields:
        predicted_time: The event engine's step time [s].
        extra_predictions: Other predictions by name, such as the step time with a link between all
            hosts (`unshared_s`) or without contention between ops (`alone_s`).
        measurement: None until the plan has run.
        stored_keys: The row as read from the results file, to be written back.
    """

    sampled_plan: SampledPlan
    predicted_time: Seconds
    extra_predictions: Mapping[str, Any] = field(default_factory=dict)
    measurement: StudyMeasurement | None = None
    stored_keys: Mapping[str, Any] = field(default_factory=dict)

    @property
    def error(self) -> float:
        """The relative error of the predicted step time against the measured median."""
        assert self.measurement is not None, "the plan must have run"
        return self.predicted_time / self.measurement.median_time - 1

    @property
    def is_contended(self) -> bool:
        """Whether link sharing adds over 5 % to the predicted step time."""
        return self._exceeds_baseline("unshared_s")

    @property
    def is_contended_between_ops(self) -> bool:
        """Whether link sharing between different ops adds over 5 % to the predicted step time."""
        return self._exceeds_baseline("alone_s")

    def _exceeds_baseline(self, name: str) -> bool:
        baseline = self.extra_predictions.get(name)
        return baseline is not None and self.predicted_time > _CONTENTION_THRESHOLD * baseline


def iter_sampled_rows(
    seed: int,
    sample: Callable[[Random, str], SampledPlan],
    kinds: Iterable[str],
    predict: Callable[[SampledPlan], StudyRow],
    step_time_range: tuple[Seconds, Seconds],
) -> Iterator[StudyRow]:
    """Yield random plans with their predictions forever, cycling through `kinds`.

    A plan is resampled until it is valid and its step time is within the range.
    """
    rng = Random(seed)  # noqa: S311 - not for cryptography
    min_time, max_time = step_time_range
    for kind in cycle(kinds):
        while True:
            try:
                row = predict(sample(rng, kind))
            # Invalid plans are expected; the samplers do not check every constraint.
            except RehearsalError:
                continue
            if min_time <= row.predicted_time <= max_time:
                yield row
                break


def summarize_rows(rows: Iterable[StudyRow]) -> ErrorStats | None:
    """Return the step-time error statistics of the plans that have been measured."""
    return summarize([(row.sampled_plan.name, row.error) for row in rows if row.measurement])


def format_study(
    title: str, command: str, seed: int, summary: Mapping[str, object], rows: Sequence[StudyRow]
) -> list[str]:
    """Format a study's results file: its header, `summary`, error statistics and rows."""
    return [
        *results_file.format_header(title, f"{command} --seed {seed} --plans {len(rows)}"),
        *results_file.format_keys({"seed": seed, "plans": len(rows), **summary}),
        *_format_error_tables(rows),
        *results_file.format_rows(map(_serialize_row, rows)),
    ]


def _format_error_tables(rows: Sequence[StudyRow]) -> Iterable[str]:
    """Yield TOML error summaries for all plans, contended plans and each kind of plan."""
    measured_rows = [row for row in rows if row.measurement]
    subsets = {
        "all": measured_rows,
        "contended": [row for row in measured_rows if row.is_contended],
    }
    for row in measured_rows:
        subsets.setdefault(row.sampled_plan.kind, []).append(row)
    for name, subset in subsets.items():
        if measured_rows:
            yield from (
                "",
                f"[errors.{name}]",
                *results_file.format_keys(_summarize_errors_as_dict(subset)),
            )


def _summarize_errors_as_dict(rows: Sequence[StudyRow]) -> dict[str, object]:
    errors = summarize_rows(rows)
    if errors is None:
        return {"rows": 0}
    return {
        "rows": errors.rows,
        "median": round(errors.median, 4),
        "p90": round(errors.p90, 4),
        "bias": round(errors.bias, 4),
        "worst": round(errors.worst, 4),
        "worst_row": errors.worst_id,
    }


def _serialize_row(row: StudyRow) -> dict[str, object]:
    """Convert a study's plan, prediction and measurement to a dict for the results file."""
    values: dict[str, object] = {
        **row.stored_keys,
        "name": row.sampled_plan.name,
        "kind": row.sampled_plan.kind,
        "plan": json.dumps(row.sampled_plan.tables),
        "predicted_s": round(row.predicted_time, _DECIMAL_PLACES),
        **{name: _round_floats(value) for name, value in row.extra_predictions.items()},
    }
    if row.measurement is not None:
        values |= {
            "measured_s": round(row.measurement.median_time, _DECIMAL_PLACES),
            "steps_s": [round(time, _DECIMAL_PLACES) for time in row.measurement.step_times],
            "error": round(row.error, 4),
            **row.measurement.metrics,
        }
    return values


def _round_floats(value: Any) -> Any:
    return round(value, _DECIMAL_PLACES) if isinstance(value, float) else value


def merge_for_resume(stored: Sequence[StudyRow], sampled: Iterable[StudyRow]) -> list[StudyRow]:
    """Return the stored rows in order, followed by newly sampled plans.

    A measured row keeps the prediction made before its run. Other rows take the current prediction.
    """
    sampled_by_key = {plan_key(row): row for row in sampled}
    stored_keys = {plan_key(row) for row in stored}
    return [
        *(row if row.measurement else sampled_by_key.get(plan_key(row), row) for row in stored),
        *(row for key, row in sampled_by_key.items() if key not in stored_keys),
    ]


def plan_key(row: StudyRow) -> str:
    """Return a study row's plan as JSON with sorted keys, to identify it when resuming."""
    return json.dumps(row.sampled_plan.tables, sort_keys=True)


def load_rows(path: Path, metric_names: Sequence[str]) -> list[StudyRow]:
    """Load all rows of a results file, with their stored predictions.

    Raises:
        ResultsError: The file or one of its rows cannot be read.
    """
    document = results_file.read(path)
    rows = []
    for row_number, values in enumerate(document["row"], start=1):
        try:
            rows.append(
                _deserialize_row(values, metric_names, results_file.format_environment(document))
            )
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            message = f"missing key {error}" if isinstance(error, KeyError) else error
            raise results_file.ResultsError(f"{path}: row {row_number}: {message}") from None
    return rows


def _deserialize_row(values: PlanTable, metric_names: Sequence[str], environment: str) -> StudyRow:
    name = values["name"]
    kind = values["kind"]
    tables = json.loads(values["plan"])
    if "network" in tables.get("cluster", {}):  # rows without the key ran with node k on host k
        tables["cluster"]["network"].setdefault("placement", "rank")
    row = StudyRow(
        sampled_plan=SampledPlan(name, kind, tables),
        predicted_time=float(values["predicted_s"]),
        extra_predictions={name: values[name] for name in _UNCONTENDED_KEYS if name in values},
        stored_keys=values,
    )
    if "steps_s" not in values:
        return row
    metrics = {name: values[name] for name in metric_names if name in values}
    measurement = StudyMeasurement(tuple(map(float, values["steps_s"])), metrics)
    # Rewriting the file updates its header, so each row keeps its own environment.
    stored_keys = {**values, "conditions": values.get("conditions", environment)}
    return replace(row, measurement=measurement, stored_keys=stored_keys)


def count_contended(rows: Sequence[StudyRow]) -> Mapping[str, Count]:
    """Count the plans slowed by link contention at all, and by contention between ops."""
    return {
        "contended": sum(row.is_contended for row in rows),
        "contended_between_ops": sum(row.is_contended_between_ops for row in rows),
    }
