"""Revise the guesses of an import that make its plan invalid.

The job is read again with each revision, so that what derives from a guess, such as the global
batch size from the GPU count, follows it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder

_MAX_READINGS = 100
_DIMENSIONS = ("model.sequence_length", "model.vocabulary", "model.feed_forward")
_COUNTS: dict[str, Sequence[Any]] = {
    "cluster.gpus_per_node": (8, 4, 2, 1, 6, 3),
    "cluster.nodes": (1, 2, 3, 4),
    "batch.micro": (4, 2, 1, 3),
}
_CHOICES = _COUNTS | {"cluster.device": ("h100-sxm5-80gb",), "training.precision": ("fp32",)}


def revise_invalid_guesses(read_job: Callable[[dict[str, Any]], PlanBuilder]) -> PlanBuilder:
    """Return the first valid reading of a job, or else the first whose error names no guess."""
    readings = [read_job({})]
    pending = list(readings)
    while pending and readings[-1].issues and len(readings) < _MAX_READINGS:
        pending.sort(key=lambda reading: len(reading.issues))
        builder = pending.pop(0)
        for key, value in _iter_revisions(builder):
            readings.append(revised := read_job(builder.revisions | {key: value}))
            if not revised.issues:
                return revised
            if builder.issues[0] not in revised.issues:
                pending.append(revised)
    return min(readings, key=lambda reading: bool(_list_blamed_guesses(reading)))


def _list_blamed_guesses(builder: PlanBuilder) -> list[str]:
    keys = (key for issue in builder.issues[:1] for key in (issue.key, *issue.related_keys))
    return sorted(key for key in keys if key in builder.guesses)


def _iter_revisions(builder: PlanBuilder) -> Iterator[tuple[str, Any]]:
    """Yield other values for the guesses that may have caused the first error; None removes one."""
    faulty_key = builder.issues[0].key
    # An error of the layout or the batch does not name every size that it depends on.
    sizes = () if faulty_key.startswith(("model", "training.")) else (*_DIMENSIONS, *_COUNTS)
    guesses = {key: value for key, value in builder.guesses.items() if key not in builder.revisions}
    for key in filter(guesses.get, dict.fromkeys((*_list_blamed_guesses(builder), *sizes))):
        value = guesses[key]
        choices = _CHOICES.get(key, ())
        if key in _DIMENSIONS:  # TP splits them, and CP gives each rank two chunks of a sequence
            choices = (value + -value % (2 * builder.gpus_per_replica), 4 * value)
        yield from ((key, choice) for choice in choices if choice != value)
    if faulty_key in guesses and faulty_key not in {"model.name", "batch.global", *_CHOICES}:
        yield faulty_key, None
