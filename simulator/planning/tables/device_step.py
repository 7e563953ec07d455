"""A measured step of one device, which a plan may give to set its kernels' pace."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.simulator.planning.tables.section import Dimension, Section
from rehearsal.simulator.planning.tables.value_types import Quantity


class DeviceStepSection(Section):
    """A step of one device alone, as measured: its micro-batches and an update."""

    time: Annotated[float, Quantity("s")] = Field(
        description="Of a step of batch.micro samples on one device of the cluster,"
        " nothing else running; kernels keep their shares of it, and the host's part"
        " is in them.",
        examples=["285.7 ms"],
    )
    micro_batches: Dimension = Field(
        default=1,
        description="Micro-batches of batch.micro samples in the measured step, whose"
        " gradients were summed before its one update.",
    )
    crowding: Annotated[float, Quantity("1")] = Field(
        default=1.0,
        description="Time of kernels while the other devices of the node work, over"
        " that alone: devices that share a board's power or a host's threads.",
        json_schema_extra={"default": "1"},
    )
