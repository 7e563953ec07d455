"""What a calibration found, as data and as text."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.from_run.next_run import NextRun
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.layers import Values, parameters
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

_UNEXPLAINED: Ratio = 0.1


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
    parameters: Values
    usual: Values
    unknown: tuple[str, ...]
    target_gpus: int
    next_run: NextRun | None
    memory: tuple[str, ...]
    notes: tuple[str, ...]
    profile: str

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the profile; name the file as `cluster.profile` to use it."""
        write_text(Path(path), self.profile)

    def text(self) -> str:
        """The report that `simulate calibrate` prints for `--from-run`."""
        memory = [f"Peak memory, {line}" for line in self.memory]
        parts = (
            *(self._runs(), self._warnings(), self._parameters(), memory),
            *(self._outlook(), [f"Note: {note}" for note in self.notes]),
        )
        return "\n\n".join(text for part in parts if (text := "\n".join(part)))

    def _runs(self) -> list[str]:
        rows = [("run", "GPUs", "measured", "predicted", "calibrated")]
        for number, run in enumerate(self.runs, start=1):
            measured, before, after = (
                format_quantity(time, "s") for time in (run.measured_s, run.before_s, run.after_s)
            )
            rows.append((str(number), str(run.gpus), measured, before, after))
        origins = ("source", *(run.origin for run in self.runs))
        lines = zip(aligned(rows, num_left=1), origins, strict=True)
        return [f"{line}  {origin}" for line, origin in lines]

    def _warnings(self) -> Iterator[str]:
        for number, run in enumerate(self.runs, start=1):
            if run.causes:
                yield (
                    f"Warning: run {number} takes {run.measured_s / run.before_s:.2g}"
                    " times its predicted time. Correct the run or the plan before you"
                    " rely on this profile. Likely causes:"
                )
                yield from (f"  - {cause}" for cause in run.causes)
            elif abs(error := run.after_s / run.measured_s - 1) > _UNEXPLAINED:
                yield (
                    f"Warning: the parameters cannot explain run {number} ({error:+.0%}"
                    " after calibration), so intervals are wider."
                )

    def _parameters(self) -> list[str]:
        rows = [
            (
                name,
                format_quantity(self.usual[name], parameters()[name].unit),
                format_quantity(value, parameters()[name].unit),
            )
            for name, value in self.parameters.items()
        ]
        heading = ("parameter", "before", "after")
        return aligned([heading, *rows], num_left=1) if rows else []

    def _outlook(self) -> Iterator[str]:
        job = f"{self.target_gpus:,} GPU{'s' * (self.target_gpus > 1)}"
        if self.unknown:
            yield f"Still unknown for the job on {job}:"
        for name in self.unknown:
            is_unseen = name not in self.parameters
            reason = "; no measured run depends on it" * is_unseen
            yield f"  - {name} ({parameters()[name].meaning}){reason}"
        if self.next_run is None:
            yield (
                f"No smaller run would narrow the interval on {job} noticeably. Name"
                " another job with --target."
            )
            return
        changes, width = self.next_run
        flags = " ".join(f"--set {key}={value}" for key, value in changes.items())
        yield (
            f"Most useful next run: {flags}. It narrows the interval on {job} by {1 - width:.0%}."
        )
