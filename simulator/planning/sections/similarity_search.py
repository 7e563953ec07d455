"""`[similarity_search]`: approximate nearest-neighbour search."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.parsing.toml_section import Quantity, Section
from rehearsal.simulator.planning.sections.section import Dimension, PositiveCount
from rehearsal.simulator.planning.sections.value_types import MAX_AMOUNT, MAX_LAYERS

_Count = Annotated[int, Field(ge=1, le=MAX_LAYERS)]


class SimilaritySearchSection(Section):
    """Approximate nearest-neighbour search in an IVF-PQ index, as in Faiss."""

    vectors: Annotated[float, Field(ge=1, le=MAX_AMOUNT)] = Field(
        description="Number of vectors in the index.", examples=[5e8]
    )
    dimension: _Count = Field(
        description="Vector dimension, after any dimensionality reduction.", examples=[96]
    )
    code_bytes: _Count = Field(
        description="Product quantization (PQ) code size in bytes per vector; one byte"
        " per sub-quantizer.",
        examples=[8],
    )
    cells: Dimension = Field(
        description="Number of inverted lists (cells of the coarse quantizer); nlist in Faiss.",
        examples=[262144],
    )
    probes: Dimension = Field(
        description="Number of inverted lists scanned per query; nprobe in Faiss.", examples=[64]
    )
    multi_index: bool = Field(
        default=False,
        description="Whether the coarse quantizer is an inverted multi-index: each cell"
        " is a pair of centroids, one per half of the dimensions.",
    )
    imbalance: Annotated[float, Field(ge=1, le=MAX_AMOUNT)] = Field(
        default=1.0,
        description="Length of a probed list relative to the mean list length (the"
        " imbalance factor in Faiss).",
    )
    max_codes: Annotated[float | None, Field(ge=1, le=MAX_AMOUNT)] = Field(
        default=None, description="Maximum number of codes scanned per query."
    )
    passing: Annotated[float | None, Field(ge=0, le=1)] = Field(
        default=None,
        description="Fraction of codes that pass the Hamming-distance filter of"
        " polysemous codes. Default: no filter.",
    )
    batch: _Count = Field(default=10_000, description="Queries per batch.")
    k: _Count = Field(default=10, description="Number of nearest neighbours returned per query.")
    shards: PositiveCount | None = Field(
        default=None,
        description="Number of GPUs across which the index is sharded. The remaining"
        " GPUs hold replicas and share the queries. Default: all GPUs.",
        examples=[2],
    )
    id_bytes: Annotated[int, Field(ge=0, le=64)] = Field(
        default=8,
        description="Bytes per vector ID in GPU memory; 0 if the IDs are stored on the host.",
    )
    tables: bool = Field(
        default=False, description="Whether precomputed distance tables are kept in GPU memory."
    )
    scan_rate: Annotated[float | None, Quantity("B/s")] = Field(
        default=None,
        description="Bytes of PQ codes that one GPU scans per second. Default: 30 % of"
        " its memory bandwidth.",
        examples=["95 GB/s"],
    )
