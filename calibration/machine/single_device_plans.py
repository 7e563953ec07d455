"""Build and name the single-device plans whose steps are timed."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rehearsal.simulator.planning.plan import Plan


def build_single_device_plan(
    model: Mapping[str, Any], batch_size: int, profile: Path, **training: Any
) -> Plan:
    """Build a plan that trains `model` on the device of `profile`."""
    plan_sections = {
        "model": dict(model),
        "batch": {"global": batch_size, "micro": batch_size},
        "training": {"precision": "fp32", "optimizer": "adam", **training},
        "cluster": {"device": str(profile.absolute())},
    }
    return Plan.from_mapping(plan_sections)


def format_model_name(model: Mapping[str, Any]) -> str:
    """Return a short model name from the keys of a plan's `[model]` section."""
    if "name" in model:
        return f"{model['name']} of {model['image']} pixels"
    sizes = (value for key, value in model.items() if key != "family")
    return f"{model['family']} {'x'.join(str(size) for size in sizes)}"
