"""The settings that a diagnosis tries if a measured run differs from its prediction."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from operator import attrgetter
from typing import Literal, NamedTuple

from rehearsal.simulator.planning.calibrated_settings import can_store
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.effects import iter_variants
from rehearsal.simulator.prediction.assumptions.listing import list_assumptions
from rehearsal.simulator.prediction.assumptions.record import Assumption, format_settings
from rehearsal.simulator.prediction.assumptions.transport_limits import TCP_LIMIT_KEY
from rehearsal.simulator.prediction.results.prediction import Prediction

CandidateKind = Literal["software", "job", "mistake"]

_MAX_VARIANTS = 2  # of one assumption

_MISTAKES = {
    "recompute": ("parallelism.recompute", "full", "full recomputation"),
    "unfused_attention": (
        "model.attention",
        "materialized",
        "unfused attention",
    ),
    "fp32": ("training.precision", "fp32", "FP32, not mixed precision"),
    "launch_blocking": ("training.launch_blocking", True, "CUDA_LAUNCH_BLOCKING=1"),
}
"""What a launch gets wrong unnoticed, even if its plan states the key."""

_JOB_KEY_PREFIXES = (
    *("batch.", "cluster.", "training.library", "parallelism.schedule", "parallelism.zero"),
    *("rollout.length_spread", "rollout.tensor", "rollout.memory_fraction"),
    *("synchronization.period", "model.quantization"),
)
"""Defaults that users choose for each job, so that one run says nothing about the next."""


class Candidate(NamedTuple):
    """A setting that a run may have had, unlike its plan.

    Fields:
        cause: The dotted key, or the name of a common mistake.
        kind: The alternative to an assumption about the user's `software`, which other jobs share
            and a profile can store, or about this `job`; or a `mistake` in one launch.
        variant: Its label names it in a table of causes.
    """

    cause: str
    kind: CandidateKind
    variant: Variant


def iter_candidates(result: Prediction) -> Iterator[Candidate]:
    """Yield the common mistakes, and the alternatives to a prediction's assumptions."""
    mistakes = {}
    for cause, (key, value, label) in _MISTAKES.items():
        variant = Variant({key: value}, label)
        if attrgetter(key)(result.plan) != value:
            mistakes[variant.key] = Candidate(cause, "mistake", variant)
    yield from mistakes.values()
    for assumption in list_assumptions(result):
        # Calibration has parameters for the speed of the hardware, and a price changes no time.
        is_hardware = assumption.origin == "hardware" or assumption.key == TCP_LIMIT_KEY
        if is_hardware or assumption.key in {"cluster.profile", "run.price"}:
            continue
        for variant, _ in islice(iter_variants(result, assumption), _MAX_VARIANTS):
            kind = _classify(assumption, variant)
            label = format_settings(dict(variant.changes))
            candidate = Candidate(assumption.key, kind, variant._replace(label=label))
            yield mistakes.get(variant.key, candidate)._replace(kind=kind)


def _classify(assumption: Assumption, variant: Variant) -> CandidateKind:
    is_of_job = assumption.origin in {"guess", "automatic"} or not can_store(variant.changes)
    return "job" if is_of_job or assumption.key.startswith(_JOB_KEY_PREFIXES) else "software"
