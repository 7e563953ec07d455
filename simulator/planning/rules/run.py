"""Validates `[run]`."""

from __future__ import annotations

import difflib
from collections.abc import Iterator

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.tables.index import RunSection
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.topologies.rates import region_names

LENGTHS = ("tokens", "samples", "epochs", "steps")
"""Keys that say how long a run is, of which it takes one."""


def run_faults(run: RunSection) -> Iterator[Fault]:
    """Faults in the length of a run, and in what its electricity is."""
    given = [name for name in LENGTHS if getattr(run, name) is not None]
    if not given:
        remedy = f"add one of {', '.join(LENGTHS)}"
        yield Fault("run", "the length of the run is not set", remedy)
    if len(given) > 1:
        first, *others = (f"run.{name}" for name in given)
        problem = f"cannot be combined with {' and '.join(others)}, which also sets the run length"
        yield Fault(first, problem, "remove one of them", involves=tuple(others))
    if run.epochs is not None and run.dataset is None:
        remedy = "add run.dataset, the number of samples per epoch"
        yield Fault("run.epochs", "requires the dataset size", remedy)
    if run.region is not None:
        yield from _region_faults(run, run.region)


def _region_faults(run: RunSection, region: str) -> Iterator[Fault]:
    if run.carbon_intensity is not None:
        problem = "cannot be combined with run.carbon_intensity"
        others = ("run.carbon_intensity",)
        yield Fault("run.region", problem, "remove one of them", involves=others)
    if region not in region_names():
        near = difflib.get_close_matches(region.lower(), region_names(), n=1)
        guess = f"did you mean '{near[0]}'? " if near else ""
        remedy = f"{guess}allowed: `simulate list regions`, or set carbon_intensity"
        yield Fault("run.region", f"unknown region {shown(region)}", remedy)
