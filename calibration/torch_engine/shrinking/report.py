"""Validation of shrunk plans, and its report."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rehearsal.calibration.torch_engine.benchmarks import Benchmarked, run_benchmark
from rehearsal.calibration.torch_engine.errors import UnrunnableError, require_torch
from rehearsal.calibration.torch_engine.plan_keys import change_lines
from rehearsal.calibration.torch_engine.processes.launch import launch_of
from rehearsal.calibration.torch_engine.processes.load import busy_warning
from rehearsal.calibration.torch_engine.running import Options
from rehearsal.calibration.torch_engine.shrinking.hardware import (
    DEFAULT_PROFILE,
    Hardware,
    at_hand,
    cpus,
    own_profile,
)
from rehearsal.calibration.torch_engine.shrinking.plans import Shrunk, shrink
from rehearsal.calibration.torch_engine.task import Device
from rehearsal.calibration.torch_engine.text import environment_lines
from rehearsal.calibration.torch_engine.validation import (
    Comparison,
    Validation,
    compare,
    ledger_lines,
)
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.topologies.units import format_quantity


@dataclass(frozen=True, slots=True)
class ShrunkRun:
    """A shrunk plan by the name of its file, and what its validation found."""

    name: str
    shrunk: Shrunk
    result: Comparison | Benchmarked

    @property
    def is_finite(self) -> bool:
        """Whether no loss is NaN or infinite."""
        result = self.result
        losses = result.measured.losses if isinstance(result, Comparison) else ()
        return all(map(math.isfinite, losses))

    def to_json(self) -> dict[str, Any]:
        """That of `validate`, with the reductions; no errors without a profile."""
        profile = self.shrunk.profile
        found = {"plan": self.name, **self.result.to_json()}
        if profile is None and "error" in found:
            found["error"] = None
        return found | {
            "profile": profile and str(profile),
            "reduced_keys": [change._asdict() for change in self.shrunk.changes],
        }

    def text(self) -> str:
        """What was reduced, and then the comparison."""
        shrunk, result = self.shrunk, self.result
        verb = "reduced to" if shrunk.changes else "unreduced on"
        head = f"{self.name}, {verb} {shrunk.hardware}:"
        lines = [head, *(f"  {change}" for change in shrunk.changes), ""]
        if shrunk.profile is None:
            lines += _without_times(result)
        elif isinstance(result, Comparison):
            named = replace(result, name=f"predicted with {shrunk.profile}")
            lines.append(Validation([named]).text())
        else:
            lines += [f"predicted with {shrunk.profile}", "", result.comparison()]
        if isinstance(result, Comparison) and (losses := result.measured.losses):
            lines.append(f"{'loss':<24}{losses[0]:.4g} → {losses[-1]:.4g}")
        if shrunk.profile is None:
            lines += ["", _how_to_calibrate(shrunk)]
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class ShrunkRuns:
    """Several shrunk plans; the counterpart of `Validation`."""

    runs: Sequence[ShrunkRun]

    @property
    def is_ledger_equal(self) -> bool:
        """Whether all plans sent what was predicted."""
        return all(run.result.is_ledger_equal for run in self.runs)

    @property
    def is_finite(self) -> bool:
        """Whether all losses are finite."""
        return all(run.is_finite for run in self.runs)

    @property
    def comparisons(self) -> list[Comparison]:
        """Those of the training plans."""
        return [run.result for run in self.runs if isinstance(run.result, Comparison)]

    def to_json(self) -> dict[str, Any]:
        """Plain data."""
        plans = [run.to_json() for run in self.runs]
        return {"ledger_equal": self.is_ledger_equal, "plans": plans}

    def text(self) -> str:
        """One report per plan."""
        return "\n\n".join(run.text() for run in self.runs)


def validate_shrunk(
    plans: Sequence[tuple[str, PlanFile]],
    options: Options,
    *,
    device: Device | None = None,
    profile: Path | None = None,
    warn: Callable[[str], None] = lambda _: None,
) -> ShrunkRuns:
    """Shrink all plans, and then predict and run one after the other.

    Args:
        plans: at full size, with their names.
        options: of all runs, but for their device.
        device: by default GPUs if there is one per rank, and otherwise CPUs.
        profile: of this machine; by default `machine.toml` or the plan's own device.
        warn: told if the machine is busy.

    Raises:
        UnrunnableError: under a launcher, or the profile is not of this machine.
        PlanError: no reduced plan can run.
    """
    require_torch()
    if launch_of() is not None:
        raise UnrunnableError("--shrink starts its own ranks; run it without torchrun or srun")
    choices = at_hand(device)
    if profile and not any(own_profile([profile], each.device) for each in choices):
        raise UnrunnableError(
            f"--profile {profile} was not measured on this machine and device; write"
            " one with `simulate calibrate`"
        )
    shrunk = [(name, _placed(name, plan, choices, profile)) for name, plan in plans]
    if warning := busy_warning():
        warn(f"{warning}, so measured times will be too long")
    runs = []
    for name, each in shrunk:
        chosen = replace(options, device=each.hardware.device)
        if isinstance(each.plan, Plan):
            runs.append(ShrunkRun(name, each, compare(name, each.plan, chosen)))
        else:
            runs.append(ShrunkRun(name, each, run_benchmark(each.plan, chosen)))
    return ShrunkRuns(runs)


def _placed(name: str, plan: PlanFile, choices: Sequence[Hardware], profile: Path | None) -> Shrunk:
    """The plan shrunk to the first hardware that can run it, or else to the last."""
    cluster = plan.cluster  # type: ignore[attr-defined]
    paths = [profile] if profile else [DEFAULT_PROFILE, Path(cluster.device)]
    if isinstance(plan, SimilaritySearchPlan):  # calibration does not time Faiss
        choices, paths = [cpus()], []
    for hardware in choices:
        try:
            shrunk = shrink(plan, hardware)
        except PlanError as error:
            raise PlanError(error.faults, name) from None
        small: Any = shrunk.plan
        has_threads = isinstance(small, Plan) and small.synchronization.has_threads
        if not has_threads and small.cluster.num_devices <= hardware.units:
            break
    found = own_profile(paths, hardware.device)
    if found is None:
        return shrunk
    try:
        with_profile = shrink(plan, hardware, found)
    except PlanError:  # it lacks the plan's precision, which the report explains
        return shrunk
    return with_profile if with_profile.changes == shrunk.changes else shrunk


def _without_times(result: Comparison | Benchmarked) -> list[str]:
    """The measurement and the ledger; a prediction for other hardware says nothing."""
    if not isinstance(result, Comparison):
        word = "equal" if result.is_ledger_equal else "UNEQUAL"
        return [result.text(), f"communication: {word} to the prediction"]
    measured = result.measured
    return [
        f"{'measured step time':<24}{format_quantity(measured.step_time_s, 's')}",
        *environment_lines(measured),
        *change_lines(measured.changes),
        *ledger_lines(measured.ledger, result.unequal),
    ]


def _how_to_calibrate(shrunk: Shrunk) -> str:
    plan = shrunk.plan
    if isinstance(plan, SimilaritySearchPlan):
        return "To predict this machine, set similarity_search.scan_rate as measured."
    precision = plan.training.precision if isinstance(plan, Plan) else "fp32"
    flags = " --format fp32" * (precision != "fp32") + f" --format {precision}"
    flags = " --device cuda" if shrunk.hardware.device == "cuda" else flags
    return (
        f"Times are not compared: there is no {precision} profile of this machine. Run"
        f" `simulate calibrate{flags}`, which writes {DEFAULT_PROFILE}."
    )
