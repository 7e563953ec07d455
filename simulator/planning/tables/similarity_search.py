"""The table of a plan on a search for the nearest of very many vectors."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.simulator.planning.tables.section import Degree, Dimension, Section
from rehearsal.simulator.planning.tables.value_types import (
    MAX_AMOUNT,
    MAX_LAYERS,
    Quantity,
)

_Width = Annotated[int, Field(ge=1, le=MAX_LAYERS)]


class SimilaritySearchSection(Section):
    """A search for the nearest vectors, in an inverted file of quantised ones."""

    vectors: Annotated[float, Field(ge=1, le=MAX_AMOUNT)] = Field(
        description="Vectors in the index.", examples=[5e8]
    )
    dimension: _Width = Field(
        description="Of the vectors that are quantised, after any reduction.",
        examples=[96],
    )
    code_bytes: _Width = Field(
        description="Bytes a vector has as a code of product quantisation: one for each"
        " part of its dimensions.",
        examples=[8],
    )
    cells: Dimension = Field(
        description="Of the coarse quantiser, among which vectors are divided.",
        examples=[262144],
    )
    probes: Dimension = Field(
        description="Nearest cells that a query looks through.", examples=[64]
    )
    multi_index: bool = Field(
        default=False,
        description="Whether a cell is a pair of centroids, one for each half of the"
        " dimensions (inverted multi-index).",
    )
    imbalance: Annotated[float, Field(ge=1, le=MAX_AMOUNT)] = Field(
        default=1.0,
        description="Vectors in a probed cell over the mean of all cells; Faiss calls"
        " it the imbalance factor.",
    )
    max_codes: Annotated[float | None, Field(ge=1, le=MAX_AMOUNT)] = Field(
        default=None, description="Codes that a query looks through at most."
    )
    passing: Annotated[float | None, Field(ge=0, le=1)] = Field(
        default=None,
        description="Share of codes that pass a comparison of bits first (polysemous"
        " codes); left out, none are compared.",
    )
    batch: _Width = Field(default=10_000, description="Queries at once.")
    k: _Width = Field(default=10, description="Neighbours that a query asks for.")
    shards: Degree | None = Field(
        default=None,
        description="Devices that divide the index; others hold copies of it, and share"
        " the queries. Left out, all divide it.",
        examples=[2],
    )
    id_bytes: Annotated[int, Field(ge=0, le=64)] = Field(
        default=8,
        description="Bytes of a vector's number on the device; 0 if the host has them.",
    )
    tables: bool = Field(
        default=False,
        description="Whether the device keeps a part of all tables, computed before.",
    )
    scan_rate: Annotated[float | None, Quantity("B/s")] = Field(
        default=None,
        description="Bytes of code that a device looks up a second; left out, 30 % of"
        " its memory bandwidth.",
        examples=["95 GB/s"],
    )
