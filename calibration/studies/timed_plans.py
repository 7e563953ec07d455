"""Predict random plans, then run them with sleeps in place of kernels.

Sizes are derived from sampled communication times, so a step takes about a second at any link rate.
All predictions are saved before the first run.

A plan is *contended* if the event engine predicts over 5 % more time than on a fully connected
network. It is contended *between ops* if it predicts over 5 % more than with each op running alone
on the same network.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from random import Random

from rehearsal.calibration.studies import results
from rehearsal.calibration.studies.rows import (
    PlanTable,
    SampledPlan,
    StudyMeasurement,
    StudyRow,
    count_contended,
    format_error_tables,
    iter_sampled_rows,
    serialize_row,
)
from rehearsal.calibration.studies.timed_drawing import sample_plan
from rehearsal.calibration.torch_engine.timed.program import expected_wire_bytes
from rehearsal.calibration.torch_engine.timed.runner import run_timed
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import Job, build_job
from rehearsal.topologies.units import Count, Seconds

NAME = "emulated-plans"
FIGURES = ("measured_bytes", "cpu_share", "load")
_LAYOUT_CYCLE = (
    *("ring", "pipeline-data", "tree", "tensor-data", "halving-doubling"),
    *("pipeline-data", "parameter-server", "pipeline", "pipeline-data"),
)
_MIN_STEP_TIME: Seconds = 0.4
_MAX_STEP_TIME: Seconds = 3.0


def predicted_rows(seed: int, num_plans: Count) -> list[StudyRow]:
    """Sample `num_plans` plans and predict them."""
    rng = Random(seed)  # noqa: S311 - no secrets
    rows = iter_sampled_rows(
        lambda layout: sample_plan(rng, layout),
        _LAYOUT_CYCLE,
        predicted,
        (_MIN_STEP_TIME, _MAX_STEP_TIME),
    )
    return list(islice(rows, int(num_plans)))


def predicted(sampled_plan: SampledPlan) -> StudyRow:
    """Predict a sampled plan."""
    job = _build_unfolded_job(sampled_plan.tables)
    return StudyRow(
        sampled_plan=sampled_plan,
        predicted_time=simulate_timeline(job, "event").step_time,
        extra_predictions={
            "alone_s": simulate_timeline(job, "analytical").step_time,
            "unshared_s": simulate_timeline(
                _build_unfolded_job(with_full_mesh(sampled_plan.tables)), "event"
            ).step_time,
            "sent_bytes": expected_wire_bytes(job),
        },
    )


def with_full_mesh(plan: PlanTable) -> PlanTable:
    """Return the plan with a direct link between every pair of hosts."""
    network = plan["cluster"]["network"]
    link_keys = {name: network[name] for name in ("link", "bandwidth", "multipath")}
    cluster = {**plan["cluster"], "network": {**link_keys, "topology": "full"}}
    return {**plan, "cluster": cluster}


def _build_unfolded_job(plan: PlanTable) -> Job:
    return build_job(Plan.from_mapping(plan), is_folded=False)


def measured(row: StudyRow, repeats: Count) -> StudyRow:
    """Run a plan for `repeats` timed steps and return its measured row."""
    result = run_timed(_build_unfolded_job(row.sampled_plan.tables), repeats=repeats)
    metric_values = (round(result.wire_bytes), result.cpu_share, result.load)
    metrics = {name: round(value, 3) for name, value in zip(FIGURES, metric_values, strict=True)}
    return replace(row, measurement=StudyMeasurement(result.step_times, metrics))


def is_as_predicted(row: StudyRow) -> bool:
    """Return whether a run sent the predicted bytes, up to rounding to elements."""
    assert row.measurement is not None, "it has run"
    predicted_bytes = row.extra_predictions["sent_bytes"]
    return bool(
        abs(row.measurement.metrics["measured_bytes"] - predicted_bytes) <= 1e-4 * predicted_bytes
    )


def report(rows: Sequence[StudyRow], seed: int) -> list[str]:
    """Format the results file. Rows that have not run have no measured time."""
    summary = {
        "seed": seed,
        "plans": len(rows),
        "profile": "gloo-emulated",
        **count_contended(rows),
    }
    lines = results.format_header(
        "Random plans on emulated networks: predicted first, then run.",
        f"study --seed {seed} --plans {len(rows)}",
    )
    lines += [*results.format_keys(summary), *format_error_tables(rows)]
    return [*lines, *results.format_rows(map(serialize_row, rows))]
