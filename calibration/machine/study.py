"""Whole training steps, predicted from measured kernels alone, beside measured ones.

    python -m rehearsal.calibration.machine.study PROFILE.toml RESULTS.toml

times the steps of many small plans in the conditions of `simulate calibrate`, and
predicts them twice, neither time with anything fitted to a step: from PROFILE.toml,
whose kernels were timed in other networks and at other sizes; and from a profile of the
plans' own operators, each timed by itself just before.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from rehearsal.calibration.machine.clock import Clock
from rehearsal.calibration.machine.steps import Step, measured_step
from rehearsal.calibration.machine.studied_networks import STUDIES
from rehearsal.calibration.machine.sweep import Say, Sweep, to_stderr
from rehearsal.calibration.measuring_conditions import conditions, quieten
from rehearsal.calibration.program import run_program
from rehearsal.simulator.api import simulate
from rehearsal.simulator.cli.options import FILE
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.simulator.process.writing import Draft
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

_ROUNDS = 1  # of operators and steps, in turn; the mean counts


class Row(NamedTuple):
    """One plan.

    Fields:
        name: of the network.
        samples: of the batch [1].
        general: predicted from kernels of other networks [s].
        own: predicted from the plan's own operators, timed one by one [s].
        step: as measured.
    """

    name: str
    samples: int
    general: Seconds
    own: Seconds
    step: Step

    @property
    def errors(self) -> tuple[Ratio, Ratio]:
        """Predicted / measured - 1 of both predictions."""
        return self.general / self.step.time - 1, self.own / self.step.time - 1


def plan_of(model: Mapping[str, Any], samples: int, profile: Path, **training: Any) -> Plan:
    """Plan of one device, that of a profile."""
    return Plan.from_mapping(
        {
            "model": dict(model),
            "batch": {"global": samples, "micro": samples},
            "training": {"precision": "fp32", "optimizer": "adam", **training},
            "cluster": {"device": str(profile.absolute())},
        }
    )


class Study:
    """A study under way: operators and steps are timed in turn, under one load."""

    def __init__(self, profile: Path, *, device: str = "cpu", say: Say = to_stderr) -> None:
        self.profile, self.device = profile, device
        self.sweep = Sweep(clock=Clock(device), say=say)

    def row(self, model: Mapping[str, Any], samples: int) -> Row:
        """One plan, measured and predicted."""
        plan = plan_of(model, samples, self.profile)
        general = simulate(plan).step_time_s
        self.sweep.measured, steps = [], []
        for _ in range(_ROUNDS):
            self.sweep.network(model, samples)
            steps.append(measured_step(plan, self.device, steps=5))
        step = Step(
            statistics.fmean(measured.time for measured in steps),
            statistics.fmean(measured.wall for measured in steps),
            max(measured.spread for measured in steps),
            steps[0].peak,
        )
        kernels = {"fp32": self.sweep.table()}
        job = prepare(plan)
        single = replace(job.profile, kernels=kernels)
        specific = simulate(plan, profile=single).step_time_s
        return Row(named(model), samples, general, specific, step)


def results(rows: Sequence[Row], profile: Path, seconds: Seconds) -> dict[str, Any]:
    """Results as tables."""
    return {
        "profile": profile.name,
        "conditions": conditions("cpu"),
        "took": format_quantity(seconds, "s"),
        "general": summary(rows, 0),
        "own": summary(rows, 1),
        "rows": [
            {
                "model": row.name,
                "samples": row.samples,
                "general": format_quantity(row.general, "s", 4),
                "own": format_quantity(row.own, "s", 4),
                "measured": format_quantity(row.step.time, "s", 4),
                "on_the_wall": format_quantity(row.step.wall, "s", 4),
                "spread": round(row.step.spread, 4),
                "general_error": round(row.errors[0], 4),
                "own_error": round(row.errors[1], 4),
            }
            for row in rows
        ],
    }


def summary(rows: Sequence[Row], which: int) -> dict[str, Any]:
    """Errors of one of both predictions."""
    errors = [row.errors[which] for row in rows]
    worst = max(rows, key=lambda row: abs(row.errors[which]))
    return {
        "rows": len(rows),
        "median_error": round(statistics.median(map(abs, errors)), 4),
        "bias": round(statistics.median(errors), 4),
        "worst_error": round(worst.errors[which], 4),
        "worst": f"{worst.name}, {worst.samples} samples",
    }


def named(model: Mapping[str, Any]) -> str:
    """Name of a network of the study."""
    if "name" in model:
        return f"{model['name']} of {model['image']} pixels"
    sizes = (value for key, value in model.items() if key != "family")
    return f"{model['family']} {'x'.join(str(size) for size in sizes)}"


def line(row: Row) -> str:
    """A row for people: measured, then both predictions with their errors."""
    general, specific = row.errors
    return (
        f"{row.name:42} {row.samples:5} {row.step.time * 1e3:9.2f} ms"
        f" {row.general * 1e3:9.2f} ms {general:+7.1%}"
        f" {row.own * 1e3:9.2f} ms {specific:+7.1%}  spread {row.step.spread:.1%}"
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_measure, arguments)


@click.command("machine.study")
@click.argument("profile", type=click.Path(path_type=Path))
@click.argument("out", type=FILE)
@click.argument("name", type=click.Choice(sorted(STUDIES)), default="cpu")
def _measure(profile: Path, out: Path, name: str) -> None:
    """Time full training steps, compare with PROFILE's predictions, and write OUT."""
    if out.exists() and profile.exists() and out.samefile(profile):
        raise click.UsageError(f"cannot write {out}: it is the input profile")
    quieten()
    begin, rows = time.monotonic(), []
    study, draft = Study(profile, say=lambda _: None), Draft(out)
    cases = [(model, samples) for model, sizes in STUDIES[name] for samples in sizes]
    summary = {}
    for model, samples in cases:
        rows.append(study.row(model, samples))
        summary = results(rows, profile, time.monotonic() - begin)
        draft.save(to_toml(summary))
        click.echo(line(rows[-1]))
    draft.finish(to_toml(summary), is_whole=True)
    click.echo(f"general: {summary['general']}\nown: {summary['own']}")


if __name__ == "__main__":
    sys.exit(main())
