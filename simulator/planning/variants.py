"""Variants of a plan: labelled changes, applied without the keys that they make obsolete.

The HTML report's sensitivity chart and sliders, the OOM remedies, the suggested calibration runs
and the assumptions of a prediction all ask what would happen with other settings. Each lists its
`Variant`s. `prediction.predict.predict_variant` predicts one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.sharding import overrides_for_zero_stage

DP_SIZE_KEY = "parallelism.data"
DEVICE_KEYS = ("cluster.profile", "cluster.fabric")
"""Keys that describe one kind of GPU, and that default to the right value for another."""


class Variant(NamedTuple):
    """A labelled change of a plan.

    Fields:
        changes: New values by dotted key, as a user would set them. None unsets a key.
        label: What a report calls the change.
    """

    changes: Mapping[str, Any]
    label: str = ""

    @property
    def key(self) -> frozenset[tuple[str, Any]]:
        """A dictionary key that is equal for variants with the same changes."""
        return frozenset(self.changes.items())

    def overrides(self, plan: Plan) -> dict[str, Any]:
        """Return the changes, after those that unset the keys of `plan` that they make obsolete."""
        resets: dict[str, Any] = {}
        if self.changes and plan.is_written(DP_SIZE_KEY):
            resets[DP_SIZE_KEY] = None  # it is derived again from the other sizes
        if "cluster.device" in self.changes:
            resets |= dict.fromkeys(DEVICE_KEYS)
        if (zero_stage := self.changes.get("parallelism.zero")) is not None:
            resets |= overrides_for_zero_stage(plan.parallelism, zero_stage)
        return {**resets, **self.changes}

    def apply(self, plan: Plan) -> Plan:
        """Return the changed plan. Its automatic defaults are not yet chosen.

        Raises:
            PlanError: The changed plan is invalid.
        """
        return plan.replace(self.overrides(plan))
