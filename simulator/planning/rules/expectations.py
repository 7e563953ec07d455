"""Check a prediction against the bounds in `[expect]`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.planning.sections.section_registry import ExpectSection
from rehearsal.simulator.planning.sections.value_types import Threshold
from rehearsal.units import format_quantity

# The keys of `[expect]` that have another name in the result's JSON.
_JSON_KEYS = {"step_time": "step_time_s", "memory_peak": "memory_peak_bytes"}


def failed_expectations(expect: ExpectSection, result_json: Mapping[str, Any]) -> list[str]:
    """Return a message for each bound that the result violates."""
    messages = []
    for name in type(expect).model_fields:
        bound = getattr(expect, name)
        if not isinstance(bound, Threshold):
            continue
        predicted = result_json.get(_JSON_KEYS.get(name, name))
        limit = format_quantity(bound.value, bound.unit)
        prefix = f"expect.{name}: expected {bound.comparison} {limit}"
        if predicted is None:
            messages.append(f"{prefix}, but there is no prediction for it")
        elif not bound.is_satisfied_by(predicted):
            messages.append(f"{prefix}, predicted {format_quantity(predicted, bound.unit)}")
    return messages
