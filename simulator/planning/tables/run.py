"""The table of a plan on the whole run: how long one trains, at what price and risk."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.simulator.planning.tables.section import Section
from rehearsal.simulator.planning.tables.value_types import (
    MAX_AMOUNT,
    MAX_LAYERS,
    Quantity,
)
from rehearsal.topologies.units import parse_quantity

_Amount = Annotated[float, Field(gt=0, le=MAX_AMOUNT)]
_Share = Annotated[float, Field(ge=0, le=10)]
_Price = Annotated[float, Field(ge=0, le=MAX_AMOUNT)]


class RunSection(Section):
    """How long the plan trains; from that follow days, money, energy and carbon."""

    tokens: _Amount | None = Field(
        default=None, description="Tokens to train on.", examples=[300e9]
    )
    samples: _Amount | None = Field(
        default=None, description="Samples to train on, instead of tokens."
    )
    epochs: _Amount | None = Field(
        default=None, description="Times that all of `dataset` is trained on, instead."
    )
    steps: _Amount | None = Field(
        default=None, description="Optimizer steps to train for, instead."
    )
    dataset: _Amount | None = Field(
        default=None, description="Samples of an epoch.", examples=[1281167]
    )
    price: _Price | None = Field(
        default=None,
        description="US dollars for an hour of a device, on every node; by default the"
        " catalogue's dated price of each node's device.",
        examples=[2.5],
    )
    power: Annotated[float | None, Quantity("W", at_most="1 MW")] = Field(
        default=None,
        description="Power of a device while it trains, on every node; by default the"
        " limit in the data sheet of each node's device.",
    )
    server_price: _Price | None = Field(
        default=None,
        description="US dollars for an hour of a dedicated parameter server; by default"
        " an eighth of a GPU node's price, or that of one CPU in a cluster of CPUs.",
    )
    server_power: Annotated[float | None, Quantity("W", at_most="1 MW")] = Field(
        default=None,
        description="Power of a dedicated parameter server; by default that of a GPU"
        " node without its GPUs, or of one CPU and its host.",
    )
    host_power: _Share = Field(
        default=0.5,
        description="Power of hosts, adapters and fans, over that of their devices.",
    )
    cooling: _Share = Field(
        default=0.2,
        description="Power of cooling and of losses, over that of the nodes (PUE - 1).",
    )
    region: str | None = Field(
        default=None,
        description="Whose electricity it is, for its carbon.",
        json_schema_extra={"catalogue": "regions"},
    )
    carbon_intensity: Annotated[float | None, Quantity("kg", is_positive=False)] = (
        Field(default=None, description="CO2 equivalent of a kWh, instead of a region.")
    )
    node_mtbf: Annotated[float, Quantity("s")] = Field(
        default=22_809_600.0,
        description="Mean time between failures of one node.",
        examples=["150 d"],
        json_schema_extra={"default": "264 d"},
    )
    job_mtbf: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Mean time between further failures of the whole job, however many"
        " nodes it has: of software, storage or people.",
        examples=["7 d"],
    )
    restart: Annotated[float, Quantity("s", is_positive=False)] = Field(
        default=600.0,
        description="From a failure until training goes on: noticing it, starting,"
        " reading the checkpoint.",
        examples=["20 min"],
        json_schema_extra={"default": "10 min"},
    )
    repair: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Until a failed node is back; left out, another takes its place at"
        " once, as in a cloud.",
        examples=["2 d"],
    )
    spares: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Nodes that are paid for and wait to replace failed ones.",
    )
    checkpoint_interval: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Training between two checkpoints; left out, the best.",
        examples=["1 h"],
    )
    checkpoint_rate: Annotated[float, Quantity("B/s")] = Field(
        default=parse_quantity("1 GB/s", "B/s"),
        description="At which each node writes its part of a checkpoint.",
        examples=["2 GB/s"],
        json_schema_extra={"default": "1 GB/s"},
    )
    checkpoint_pause: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None,
        description="How long training stops for a checkpoint; left out, until it is"
        " written.",
        examples=["5 s"],
    )
