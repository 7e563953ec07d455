"""`[stage_times]` and `[device_step]`: measurements that replace estimated times."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.parsing.toml_section import Quantity, Section
from rehearsal.simulator.planning.sections.section import Dimension

Duration = Annotated[float, Quantity("s")]


class DeviceStepSection(Section):
    """A measured single-GPU step, which calibrates the compute time."""

    time: Annotated[float, Quantity("s")] = Field(
        description="Measured time of one optimizer step on a single, otherwise idle"
        " GPU with micro-batch size `batch.micro`. Estimated kernel times are scaled to"
        " match it, so they include host overhead.",
        examples=["285.7 ms"],
    )
    micro_batches: Dimension = Field(
        default=1,
        description="Gradient accumulation steps (micro-batches of size `batch.micro`)"
        " in the measured step.",
    )
    crowding: Annotated[float, Quantity("1")] = Field(
        default=1.0,
        description="Kernel slowdown factor when all GPUs of the node are busy, for"
        " example because they share a power budget or host threads.",
        json_schema_extra={"default": "1"},
    )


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
