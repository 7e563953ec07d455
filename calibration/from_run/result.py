"""The result of a calibration and its text report."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.from_run.next_run import NextRun
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.topologies.layers import ParameterValues, layer_parameters
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

_MAX_RESIDUAL_ERROR: Ratio = 0.1


class CalibratedStep(NamedTuple):
    """One measured run, with its predictions before and after calibration."""

    gpus: int
    origin: str
    measured_s: Seconds
    before_s: Seconds
    after_s: Seconds
    causes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibration:
    """A profile fitted to measured runs.

    Fields:
        runs: each run, with likely causes if it is far from its prediction.
        parameters: fitted software and site parameters, by name.
        usual: their values before calibration.
        unknown: parameters that the target job's uncertainty comes from.
        target_gpus: size of the target job.
        next_run: the small run that narrows the target's interval most, if any does.
        memory: measured and fitted peak memory, as lines of text.
        notes: caveats about the measurements.
        profile: the profile as TOML text.
    """

    runs: tuple[CalibratedStep, ...]
    parameters: ParameterValues
    usual: ParameterValues
    unknown: tuple[str, ...]
    target_gpus: int
    next_run: NextRun | None
    memory: tuple[str, ...]
    notes: tuple[str, ...]
    profile: str

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the profile. Set `cluster.profile` to the file to use it."""
        write_text(Path(path), self.profile)

    def text(self) -> str:
        """Return the report that `simulate calibrate` prints for measured runs."""
        memory = [f"Peak memory, {line}" for line in self.memory]
        sections = (
            *(self._format_runs(), self._format_warnings(), self._format_parameters(), memory),
            *(self._format_next_steps(), [f"Note: {note}" for note in self.notes]),
        )
        return "\n\n".join(text for section in sections if (text := "\n".join(section)))

    def _format_runs(self) -> list[str]:
        table_rows = [("run", "GPUs", "measured", "predicted", "calibrated")]
        for run_number, run in enumerate(self.runs, start=1):
            measured, before, after = (
                format_quantity(time, "s") for time in (run.measured_s, run.before_s, run.after_s)
            )
            table_rows.append((str(run_number), str(run.gpus), measured, before, after))
        origins = ("source", *(run.origin for run in self.runs))
        lines = zip(align_columns(table_rows, num_left=1), origins, strict=True)
        return [f"{line}  {origin}" for line, origin in lines]

    def _format_warnings(self) -> Iterator[str]:
        for run_number, run in enumerate(self.runs, start=1):
            if run.causes:
                yield (
                    f"Warning: run {run_number} takes {run.measured_s / run.before_s:.2g}"
                    " times its predicted time. Correct the run or the plan before you"
                    " rely on this profile. Likely causes:"
                )
                yield from (f"  - {cause}" for cause in run.causes)
            elif abs(error := run.after_s / run.measured_s - 1) > _MAX_RESIDUAL_ERROR:
                yield (
                    f"Warning: the parameters cannot explain run {run_number} ({error:+.0%}"
                    " after calibration), so intervals are wider."
                )

    def _format_parameters(self) -> list[str]:
        parameter_rows = [
            (
                name,
                format_quantity(self.usual[name], layer_parameters()[name].unit),
                format_quantity(value, layer_parameters()[name].unit),
            )
            for name, value in self.parameters.items()
        ]
        heading = ("parameter", "before", "after")
        return align_columns([heading, *parameter_rows], num_left=1) if parameter_rows else []

    def _format_next_steps(self) -> Iterator[str]:
        job_size = f"{self.target_gpus:,} GPU{'s' * (self.target_gpus > 1)}"
        if self.unknown:
            yield f"Still unknown for the job on {job_size}:"
        for name in self.unknown:
            is_unobserved = name not in self.parameters
            reason = "; no measured run depends on it" * is_unobserved
            yield f"  - {name} ({layer_parameters()[name].meaning}){reason}"
        if self.next_run is None:
            yield (
                f"No smaller run would narrow the interval on {job_size} noticeably. Name"
                " another job with --target."
            )
            return
        changes, width = self.next_run
        flags = " ".join(f"--set {key}={value}" for key, value in changes.items())
        yield (
            f"Most useful next run: {flags}. It narrows the interval on {job_size} by"
            f" {1 - width:.0%}."
        )
