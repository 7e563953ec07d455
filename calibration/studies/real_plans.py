"""Predict random plans with real CPU kernels, then run them on emulated hosts.

Kernel times come from `simulate calibrate` on this machine. Link constants and the CPU cost of
communication come from two hosts. The plan states that ranks share cores (`cluster.shared_cores`).
Nothing is fitted to step times.

Plans are sampled as target communication and compute times. Rough FLOP rates convert these to
sizes; they do not enter any prediction.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from random import Random

from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.studies import comm_cpu_cost, results
from rehearsal.calibration.studies.real_drawing import PROFILE_FILE, sample_plan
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
from rehearsal.calibration.studies.timed_plans import with_full_mesh
from rehearsal.calibration.torch_engine.runner import RunOptions, apply_backend_overrides
from rehearsal.calibration.torch_engine.validation import predict_and_run
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.topologies.profile_file import PROFILES_DIR
from rehearsal.topologies.units import Count, Seconds

NAME = "emulated-real-plans"
FIGURES = ("ledger_equal", "load")
_LAYOUT_CYCLE = (
    *("ring", "pipeline-data", "tree", "pipeline", "halving-doubling"),
    *("ring", "tensor-data", "pipeline-data", "parameter-server", "pipeline"),
)
_MIN_STEP_TIME: Seconds = 0.3
_MAX_STEP_TIME: Seconds = 2.5
_WARMUP_STEPS = 2
_LINK = "ethernet-1"


def write_profile(folder: Path = results.RESULTS_DIR, grid: str = "studied") -> None:
    """Benchmark kernels on all cores at once, and add the two-host link constants."""
    path = folder / PROFILE_FILE
    calibrate(path, grid=grid, with_links=False, processes=_num_cores())
    links_text = (PROFILES_DIR / "gloo-emulated.toml").read_text("utf-8")
    link_constants = tomllib.loads(links_text)["links"][_LINK] | comm_cpu_cost.load_cpu_cost()
    lines = ["", f"[links.{_LINK}]", *results.format_keys(link_constants)]
    write_text(path, path.read_text("utf-8") + "\n".join(lines) + "\n")


def predicted_rows(
    seed: int, num_plans: Count, folder: Path = results.RESULTS_DIR
) -> list[StudyRow]:
    """Sample `num_plans` plans and predict them with the profile in `folder`."""
    rng = Random(seed)  # noqa: S311 - no secrets
    rows = iter_sampled_rows(
        lambda layout: sample_plan(rng, layout, _num_cores()),
        _LAYOUT_CYCLE,
        lambda sampled_plan: predicted(sampled_plan, folder),
        (_MIN_STEP_TIME, _MAX_STEP_TIME),
    )
    return list(islice(rows, int(num_plans)))


def _num_cores() -> int:
    return len(os.sched_getaffinity(0))


def predicted(sampled_plan: SampledPlan, folder: Path = results.RESULTS_DIR) -> StudyRow:
    """Predict a sampled plan."""
    plan = build_plan(sampled_plan.tables, folder)
    result = simulate(plan)
    dedicated_cores_plan = plan.replace({"cluster.shared_cores": plan.world_size})
    uncontended_plan = build_plan(with_full_mesh(sampled_plan.tables), folder)
    return StudyRow(
        sampled_plan=sampled_plan,
        predicted_time=result.step_time_s,
        extra_predictions={
            "compute_s": result.breakdown.compute_s,
            "unshared_s": simulate(uncontended_plan).step_time_s,
            "own_cores_s": simulate(dedicated_cores_plan).step_time_s,
        },
    )


def build_plan(tables: PlanTable, folder: Path = results.RESULTS_DIR) -> Plan:
    """Build a plan as torch executes it, with the profile in `folder`."""
    path = str((folder / PROFILE_FILE).absolute())
    cluster = {**tables["cluster"], "device": path, "profile": path}
    return apply_backend_overrides(Plan.from_mapping({**tables, "cluster": cluster}))


def measured(row: StudyRow, repeats: Count, folder: Path = results.RESULTS_DIR) -> StudyRow:
    """Run a plan for `repeats` timed steps and return its measured row."""
    load = os.getloadavg()[0]
    options = RunOptions(
        network="emulated", steps=int(repeats), warm_up=_WARMUP_STEPS, is_profiled=False
    )
    comparison = predict_and_run(
        row.sampled_plan.name, build_plan(row.sampled_plan.tables, folder), options
    )
    metric_values = (comparison.is_comm_as_predicted, round(load, 2))
    metrics = dict(zip(FIGURES, metric_values, strict=True))
    return replace(row, measurement=StudyMeasurement(comparison.measured.step_times, metrics))


def is_as_predicted(row: StudyRow) -> bool:
    """Return whether a run sent the predicted messages."""
    assert row.measurement is not None, "it has run"
    return bool(row.measurement.metrics["ledger_equal"])


def report(rows: Sequence[StudyRow], seed: int, folder: Path = results.RESULTS_DIR) -> list[str]:
    """Format the results file. Rows that have not run have no measured time."""
    environment = tomllib.loads((folder / PROFILE_FILE).read_text("utf-8"))["conditions"]
    summary = {
        "seed": seed,
        "plans": len(rows),
        "profile": PROFILE_FILE,
        "profile_date": environment["date"],
        "processor": environment["processor"],
        "contended": count_contended(rows)["contended"],
    }
    lines = results.format_header(
        "Random plans with real kernels on emulated networks: predicted, then run.",
        f"real --seed {seed} --plans {len(rows)}",
    )
    lines += [*results.format_keys(summary), *format_error_tables(rows)]
    return [*lines, *results.format_rows(map(serialize_row, rows))]
