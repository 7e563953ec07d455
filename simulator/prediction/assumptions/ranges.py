"""The range of an unknown size of the data, and the point in it at which the memory verdict turns.

The upper end is the most that the job, its tool or its model accepts. Nothing bounds lengths from
below, so their ranges start at that of short instructions.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from math import log2
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.model_setup.model_source import find_longest_context
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.proposals import (
    list_fixed_choices,
    predict_proposal,
    resolve_proposal,
)
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.verdict import find_verdict
from rehearsal.simulator.primitives.threshold_solver import find_threshold

_PROMPT_KEY = "rollout.prompt_length"
_RESPONSE_KEY = "rollout.response_length"
LENGTH_KEYS = ("model.sequence_length", _PROMPT_KEY, _RESPONSE_KEY)
_IMAGE_KEYS = ("model.images_per_sample", "model.image_pixels", "model.image_tiles")
RANGED_KEYS = (*LENGTH_KEYS, "batch.mean_length", *_IMAGE_KEYS)

_MIN_TOKENS = 128


class Range(NamedTuple):
    """The guessed value of a key, and the least and most that it may be."""

    value: int
    low: int
    high: int

    def list_midpoints(self) -> list[int]:
        """Return the powers of two about halfway to each end, on a logarithmic scale.

        >>> Range(2048, 128, 32768).list_midpoints(), Range(1, 1, 2).list_midpoints()
        ([8192, 512], [2])
        """
        above = min(2 ** int(log2(self.value * self.high) / 2 + 1 / 2), self.high)
        below = 2 ** int(log2(self.value * self.low) / 2)
        points = (above if above > self.value else self.high, max(below, self.low))
        return [point for point in points if point != self.value]


def find_range(plan: ResolvedPlan, key: str, value: Any) -> Range | None:
    """Return the range of a key whose value is unknown; None if nothing bounds it."""
    if key not in RANGED_KEYS or not isinstance(value, int | float) or value < 1:
        return None
    rollout = plan.source.rollout
    vision = plan.built_model.vision
    length = plan.built_model.tokens_per_sample
    low = _MIN_TOKENS
    image_tokens = vision.tokens if vision else 0
    if rollout and key == _RESPONSE_KEY:
        high = rollout.max_response_length
    elif rollout and key == _PROMPT_KEY:
        context = rollout.max_context_length or find_longest_context(plan.model)
        high = _get_prompt_limit(plan) or context - rollout.max_response_length
        low += image_tokens
    elif key == "model.sequence_length":
        tool = TOOLS.get(plan.training.tool or "")
        positions = plan.built_model.shape.positions if plan.built_model.shape else 0
        high = (tool and tool.get_default(key)) or positions or find_longest_context(plan.model)
        low = max(low + image_tokens, round(plan.batch.mean_length or 0))
    elif key == "batch.mean_length":
        low, high = low + image_tokens, length
    elif vision and image_tokens:
        room = (rollout.prompt_length if rollout else plan.batch.mean_length or length) - 1
        low, high = 1, int(value * room / image_tokens)
        if key == "model.image_tiles":
            high = min(high, vision.encoder.max_tiles + 1)  # with the thumbnail
        elif key == "model.image_pixels":
            low = _MIN_TOKENS * vision.encoder.pixels_per_token
    else:
        return None
    return Range(round(value), min(low, round(value)), max(high, round(value)))


def _get_prompt_limit(plan: ResolvedPlan) -> int | None:
    return plan.source.imported.max_prompt_length if plan.source.imported else None


def _find_joint_ranges(plan: ResolvedPlan, assumption: Assumption) -> dict[str, Range]:
    """Return an assumption's range. An RL job's prompts and responses may both reach its limits."""
    values = {assumption.key: assumption.value}
    if plan.source.imported and assumption.key == _RESPONSE_KEY and _get_prompt_limit(plan):
        values |= {g.key: g.value for g in plan.source.imported.guesses if g.key == _PROMPT_KEY}
    return {key: found for key, value in values.items() if (found := find_range(plan, key, value))}


def find_upper_end(plan: ResolvedPlan, assumption: Assumption) -> dict[str, int]:
    """Return the overrides for the upper end of a range; none if that end is no plausible job."""
    if assumption.key == _PROMPT_KEY and not _get_prompt_limit(plan):
        return {}  # data sets for RL have no prompts that fill a model's context
    ranges = _find_joint_ranges(plan, assumption)
    return {key: each.high for key, each in ranges.items() if each.high > each.value}


def find_fit_limit(result: Prediction, assumption: Assumption) -> dict[str, Any] | None:
    """Return the overrides for the most at which a job fits safely.

    Returns:
        None if the verdict is the same in the whole range.
    """
    plan = get_resolved_plan(result)
    ranges = _find_joint_ranges(plan, assumption)
    if not ranges:
        return None
    fits = result.fits == "yes"
    choices = list_fixed_choices(plan)
    spans = {k: (r.value, r.high) if fits else (r.low, r.value) for k, r in ranges.items()}
    first, last = map(sum, zip(*spans.values(), strict=True))

    def build_overrides(total: float) -> dict[str, Any]:
        fraction = (total - first) / (last - first)
        return {key: round(a + fraction * (b - a)) for key, (a, b) in spans.items()} | choices

    @cache
    def margin(total: float) -> int | None:
        try:
            job = resolve_proposal(result, build_overrides(total))
            if job.simulates_workers:
                verdict = predict_proposal(result, job).prediction.fits
            else:
                verdict = find_verdict(job)
        except RehearsalError as error:  # a length may not be divisible by the TP or CP size
            return None if isinstance(error, PlanError) and first < total < last else -1
        return 1 if verdict == "yes" else -1

    if first == last or (margin(last if fits else first) == 1) == fits:
        return None
    return build_overrides(find_threshold(margin, first, last))


def count_tokens(result: Prediction, key: str, overrides: Mapping[str, Any]) -> int:
    """Return the tokens per sample of a job with overrides for one of the `LENGTH_KEYS`."""
    if result.rollout is None or key not in {_PROMPT_KEY, _RESPONSE_KEY}:
        return int(overrides[key])
    prompt_length = result.rollout.section.prompt_length
    means = {
        _PROMPT_KEY: prompt_length,
        _RESPONSE_KEY: result.rollout.sample_length - prompt_length,
    }
    return round(sum(float(overrides.get(name, mean)) for name, mean in means.items()))
