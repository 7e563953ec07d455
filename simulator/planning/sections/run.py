"""The plan's `[run]` section: training length, prices, power and failure rates."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field
from typing_extensions import override

from rehearsal.parsing.toml_section import (
    FieldCodec,
    InvalidValueError,
    Quantity,
    Section,
    format_value,
)
from rehearsal.simulator.planning.sections.value_types import MAX_AMOUNT, MAX_LAYERS
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.units import parse_quantity

_MAX_TOKENS_PER_PARAMETER = 1e6

_Amount = Annotated[float, Field(gt=0, le=MAX_AMOUNT)]
_Fraction = Annotated[float, Field(ge=0, le=10)]
_Price = Annotated[float, Field(ge=0, le=MAX_AMOUNT)]


class _PriceTable(FieldCodec):
    """Marks a table of prices by GPU name, stored as pairs so that the section is hashable."""

    @override
    def parse(self, table: object) -> tuple[tuple[str, float], ...]:
        """Check that each key names another catalogue device, and each value is a price."""
        if not isinstance(table, dict):
            problem = f"expected a table of prices by GPU, got {format_value(table)}"
            raise InvalidValueError(problem, "for example, { h100 = 2.5, b200 = 4.8 }")
        names_by_device: dict[str, str] = {}
        for name, price in table.items():
            first_name = names_by_device.setdefault(_find_device_name(str(name)), name)
            if first_name != name:
                problem = f"{format_value(first_name)} and {format_value(name)} are the same GPU"
                raise InvalidValueError(problem, "remove one of them")
            if type(price) not in {int, float} or not 0 <= price <= MAX_AMOUNT:
                problem = f"the price of {format_value(name)} cannot be {format_value(price)}"
                raise InvalidValueError(problem, "write US dollars per GPU-hour, such as 2.5")
        return tuple((name, float(price)) for name, price in table.items())

    @override
    def serialize(self, pairs: tuple[tuple[str, float], ...]) -> dict[str, float]:
        """Return the table that `parse` reads."""
        return dict(pairs)

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the table."""
        price = {"type": "number", "minimum": 0, "maximum": MAX_AMOUNT}
        return {"type": "object", "additionalProperties": price}


def _find_device_name(name: str) -> str:
    if name.lower().endswith(".toml"):
        raise InvalidValueError("takes no device files", "set run.price for such a GPU")
    try:
        return load_device(name).name
    except UnknownHardwareError as error:
        raise InvalidValueError(str(error)) from None


class RunSection(Section):
    """Length of the training run, for estimating time, cost, energy and carbon."""

    tokens: _Amount | None = Field(
        default=None,
        description="Run length in tokens. Set exactly one of tokens, tokens_per_parameter,"
        " samples, epochs and steps.",
        examples=[300e9],
    )
    tokens_per_parameter: Annotated[float, Field(gt=0, le=_MAX_TOKENS_PER_PARAMETER)] | None = (
        Field(
            default=None,
            description="Run length in tokens per parameter, so that it grows with the model. The"
            " parameters are counted as for `model.parameters`, with all experts of an MoE model.",
            examples=[20],
        )
    )
    samples: _Amount | None = Field(
        default=None, description="Run length in samples, counted before packing."
    )
    epochs: _Amount | None = Field(
        default=None, description="Run length in epochs. Requires `dataset`."
    )
    steps: _Amount | None = Field(default=None, description="Run length in optimizer steps.")
    dataset: _Amount | None = Field(
        default=None,
        description="Dataset size in samples per epoch, counted before packing.",
        examples=[1281167],
    )
    price: _Price | None = Field(
        default=None,
        description="Price in US dollars per GPU-hour, for all nodes. Default: the"
        " catalogue's dated price for each node's GPU.",
        examples=[2.5],
    )
    prices: Annotated[tuple[tuple[str, float], ...] | None, _PriceTable()] = Field(
        default=None,
        description="Price in US dollars per GPU-hour by GPU type, such as `h100 = 2.5` under"
        " `[run.prices]`. It takes precedence over `price`.",
    )
    reservation: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None,
        description="Time for which the nodes are billed even if the run ends earlier. A longer"
        " run continues at the same price. Default: none, as on demand.",
        examples=["30 d"],
    )
    power: Annotated[float | None, Quantity("W", max_value="1 MW")] = Field(
        default=None,
        description="Mean power draw per GPU over the whole run, for all nodes. Default: the"
        " data-sheet power limit (TDP) of each node's GPU while it computes, and a fifth of that"
        " while it waits.",
    )
    server_price: _Price | None = Field(
        default=None,
        description="Price in US dollars per hour of a dedicated parameter server. Default: one"
        " eighth of a GPU node's price, or the price of one CPU in a CPU cluster.",
    )
    server_power: Annotated[float | None, Quantity("W", max_value="1 MW")] = Field(
        default=None,
        description="Power draw of a dedicated parameter server. Default: that of a GPU"
        " node without its GPUs, or of one CPU and its host.",
    )
    host_power: _Fraction = Field(
        default=0.5,
        description="Power draw of hosts, NICs and fans, as a fraction of the GPUs' power draw.",
    )
    cooling: _Fraction = Field(
        default=0.2,
        description="Cooling and power-delivery overhead, as a fraction of the nodes'"
        " power draw (PUE - 1).",
    )
    region: str | None = Field(
        default=None,
        description="Electricity grid region, which determines the carbon intensity.",
        json_schema_extra={"catalogue": "regions"},
    )
    carbon_intensity: Annotated[float | None, Quantity("kg", is_positive=False)] = Field(
        default=None, description="CO2-equivalent emissions per kWh, instead of `region`."
    )
    node_mtbf: Annotated[float, Quantity("s")] = Field(
        default=22_809_600.0,
        description="Mean time between failures of one node.",
        examples=["150 d"],
        json_schema_extra={"default": "264 d"},
    )
    job_mtbf: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Mean time between job-wide failures (software, storage or operator"
        " errors), independent of the node count and in addition to node failures.",
        examples=["7 d"],
    )
    restart: Annotated[float, Quantity("s", is_positive=False)] = Field(
        default=600.0,
        description="Time from a failure until training resumes: detection, restart and"
        " checkpoint loading.",
        examples=["20 min"],
        json_schema_extra={"default": "10 min"},
    )
    repair: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Time to repair a failed node. Default: a replacement is available"
        " immediately, as in a cloud.",
        examples=["2 d"],
    )
    spares: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Number of idle spare nodes that replace failed ones. They are"
        " included in the cost.",
    )
    checkpoint_interval: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Training time between checkpoints. Default: the optimal interval.",
        examples=["1 h"],
    )
    checkpoint_rate: Annotated[float, Quantity("B/s")] = Field(
        default=parse_quantity("1 GB/s", "B/s"),
        description="Checkpoint write bandwidth per node.",
        examples=["2 GB/s"],
        json_schema_extra={"default": "1 GB/s"},
    )
    checkpoint_pause: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None,
        description="Time for which each checkpoint blocks training. Default: the full"
        " write time (synchronous checkpointing).",
        examples=["5 s"],
    )
