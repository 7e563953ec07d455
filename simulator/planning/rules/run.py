"""Validate `[run]`."""

from __future__ import annotations

import difflib
from collections.abc import Iterator

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.tables.index import RunSection
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.topologies.price_and_carbon import region_names

RUN_LENGTH_KEYS = ("tokens", "samples", "epochs", "steps")
"""Keys that say how long a run is, of which it takes one."""


def check_run(run: RunSection) -> Iterator[PlanIssue]:
    """Yield the issues of the run length and the electricity region."""
    length_keys = [name for name in RUN_LENGTH_KEYS if getattr(run, name) is not None]
    if not length_keys:
        hint = f"add one of {', '.join(RUN_LENGTH_KEYS)}"
        yield PlanIssue("run", "the length of the run is not set", hint)
    if len(length_keys) > 1:
        first_key, *other_keys = (f"run.{name}" for name in length_keys)
        problem = (
            f"cannot be combined with {' and '.join(other_keys)}, which also sets the run length"
        )
        yield PlanIssue(first_key, problem, "remove one of them", related_keys=tuple(other_keys))
    if run.epochs is not None and run.dataset is None:
        hint = "add run.dataset, the number of samples per epoch"
        yield PlanIssue("run.epochs", "requires the dataset size", hint)
    if run.region is not None:
        yield from _check_region(run, run.region)


def _check_region(run: RunSection, region: str) -> Iterator[PlanIssue]:
    if run.carbon_intensity is not None:
        problem = "cannot be combined with run.carbon_intensity"
        related_keys = ("run.carbon_intensity",)
        yield PlanIssue("run.region", problem, "remove one of them", related_keys=related_keys)
    if region not in region_names():
        close_matches = difflib.get_close_matches(region.lower(), region_names(), n=1)
        suggestion = f"did you mean '{close_matches[0]}'? " if close_matches else ""
        hint = f"{suggestion}allowed: `simulate list regions`, or set carbon_intensity"
        yield PlanIssue("run.region", f"unknown region {format_value(region)}", hint)
