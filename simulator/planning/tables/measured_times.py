"""`[stage_times]` and `[device_step]`: measurements that replace estimated times."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.simulator.planning.tables.section import Section
from rehearsal.simulator.planning.tables.value_types import Quantity

Duration = Annotated[float, Quantity("s")]


class StageTimesSection(Section):
    """Profiled times per micro-batch and pipeline rank; they replace estimates."""

    forward: Duration = Field(
        description="Forward time (F), summed over the rank's virtual stages."
    )
    backward_input: Duration = Field(description="Backward time for the input gradients (I).")
    backward_weight: Duration = Field(description="Backward time for the weight gradients (W).")
    transfer: Duration = Field(description="Time to send an activation to the next stage.")
    optimizer: Duration | None = Field(
        default=None, description="Time of the optimizer step. Default: estimated."
    )
    slowest: Annotated[float, Quantity("1")] = Field(
        default=1.0,
        description="Compute time of the slowest pipeline rank relative to the profiled"
        " times. The slowest rank is assumed to be the middle one.",
        json_schema_extra={"default": "1"},
    )
