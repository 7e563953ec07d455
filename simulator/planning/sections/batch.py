"""The plan's `[batch]` section: batch sizes and the lengths of samples."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.planning.sections.section import DERIVED, Dimension, remove_schema_default
from rehearsal.simulator.planning.sections.value_types import MAX_DIMENSION


class BatchSection(Section):
    """Global batch size and micro-batch size, in samples (sequences)."""

    global_: Dimension = Field(
        alias="global",
        description="Global batch size: samples per optimizer step, across all"
        " data-parallel ranks.",
        examples=[1536],
    )
    micro: Dimension = Field(
        default=DERIVED,
        description="Micro-batch size: samples per forward pass on each data-parallel rank."
        " Default: the fastest size that fits in memory, without a risk of OOM if possible. In a"
        " pipeline, it leaves at least four micro-batches per rank, or else it is 1. If the largest"
        " such size needs less than 16 GiB and adds no padding, that size is used.",
        examples=[2],
        json_schema_extra=remove_schema_default,
    )
    balance: Literal["even", "time"] = Field(
        default="even",
        description="How the micro-batches of a step are shared among data-parallel replicas:"
        " `even` gives each the same number, and `time` gives more to those on faster GPUs."
        " Gradients are then weighted by samples, and `global` need not be a multiple of the DP"
        " size. Replicas with a common collective in every micro-batch, as under FSDP, get equal"
        " shares. Under a relaxed scheme, it applies within each worker. All workers keep equal"
        " batches. An export balances the batch for the kernels of the exported job.",
    )
    max_tokens: Dimension | None = Field(
        default=None,
        description="Token budget of a micro-batch on each data-parallel rank, in place of `micro`"
        " (verl's dynamic batch size). It is raised to the longest sample. Requires `[rollout]`.",
        examples=[16384],
    )
    mean_length: Annotated[float, Field(ge=1, le=MAX_DIMENSION)] | None = Field(
        default=None,
        description="Mean length of the samples in tokens, if they vary. They are"
        " truncated at `model.sequence_length`, which still sets the peak memory.",
        examples=[400],
    )
    length_deviation: Annotated[float, Field(ge=0, le=MAX_DIMENSION)] | None = Field(
        default=None,
        description="Standard deviation of the sample lengths in tokens. Default: half"
        " of `mean_length`.",
        examples=[250],
    )
    padding: Literal["longest", "max-length", "none", "packed"] | None = Field(
        default=None,
        description="How samples of varying length are batched: padded to the `longest` of the"
        " micro-batch or to the `max-length`, concatenated without padding (`none`), or `packed`"
        " into full sequences, which `global` and `micro` then count. Default: longest. With"
        " `[rollout]`, `global` always counts samples, and the default is packed, or none if"
        " `micro` is set.",
    )
    attends_across_samples: bool = Field(
        default=False,
        description="Whether attention spans a whole `packed` sequence instead of each of its"
        " samples, as with TRL's `wrapped` strategy, or LLaMA-Factory without `neat_packing`.",
    )
    evaluation: Dimension | None = Field(
        default=None,
        description="Evaluation batch size: samples per forward pass without gradients on each"
        " data-parallel rank. It counts towards the peak memory, but not the time. Default: the"
        " job does not evaluate.",
        examples=[8],
    )
