"""The registry of all plan sections and keys, plus the batch and benchmark sections.

The sections validate single keys; rules across keys are in `planning/rules`. Attribute names are
TOML keys, except `BatchSection.global_`, whose key is `global`.
"""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import Field

from rehearsal.parsing.toml_section import Quantity, Section
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import (
    BackgroundSection,
    ClusterSection,
    DegradedSection,
    GroupSection,
    NetworkSection,
    NodeSection,
    PauseSection,
    SitesSection,
    StragglerSection,
)
from rehearsal.simulator.planning.sections.imported import ImportedSection
from rehearsal.simulator.planning.sections.measured_times import (
    DeviceStepSection,
    StageTimesSection,
)
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.network_value_types import RingOrder, RingOrderParser
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.planning.sections.section import PositiveCount
from rehearsal.simulator.planning.sections.similarity_search import SimilaritySearchSection
from rehearsal.simulator.planning.sections.slowdowns import SlowdownsSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.planning.sections.value_types import MAX_LAYERS, Threshold, ThresholdParser

# MFU can exceed 1, because fast convolution algorithms skip FLOP that are counted.
_MAX_MFU = 10.0


class ExpectSection(Section):
    """Assertions on the prediction. The exit code is 4 if one fails."""

    step_time: Annotated[Threshold | None, ThresholdParser("s")] = Field(
        default=None, description="Bound on the time per optimizer step."
    )
    memory_peak: Annotated[Threshold | None, ThresholdParser("B")] = Field(
        default=None, description="Bound on the peak memory per GPU."
    )
    mfu: Annotated[Threshold | None, ThresholdParser("1", max_value=_MAX_MFU)] = Field(
        default=None, description="Bound on the model FLOPs utilization (MFU), from 0 to 1."
    )
    samples_per_s: Annotated[Threshold | None, ThresholdParser("1")] = Field(
        default=None, description="Bound on the total throughput in samples per second."
    )
    tokens_per_s: Annotated[Threshold | None, ThresholdParser("1")] = Field(
        default=None, description="Bound on the total throughput in tokens per second."
    )


class CollectiveSection(Section):
    """A benchmark of a single collective, as in nccl-tests."""

    pattern: str = Field(
        description="Collective operation, such as all-reduce. Join consecutive"
        " operations with ' + '.",
        examples=["all-reduce", "reduce + broadcast"],
    )
    size: Annotated[float, Quantity("B", max_value="1 EiB")] = Field(
        description="Message size in NCCL's convention: the buffer of one rank. For"
        " all-gather it is the full output, and for reduce-scatter the full input."
    )
    algorithm: str = Field(
        default="auto",
        description="Algorithm of each operation, joined with ' + '. `auto`, `library`,"
        " `library-fastest` and `fastest` select it as in `synchronization.algorithm`.",
        examples=["ring", "chain + chain"],
    )
    protocol: str | None = Field(
        default=None,
        description="Restricts the collective to one protocol of the calibration"
        " profile, like NCCL_PROTO. Default: the fastest protocol.",
    )
    ranks: PositiveCount | None = Field(
        default=None, description="Number of participating ranks. Default: all GPUs."
    )
    servers: PositiveCount | None = Field(
        default=None,
        description="Number of parameter servers in a sharded push or pull. Default: one per rank.",
    )
    calls: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=1, description="Number of consecutive calls into which the message is split evenly."
    )
    ring_order: Annotated[RingOrder, RingOrderParser()] = Field(
        default="auto",
        description="Order of the nodes in the ring on an explicit topology: `auto`"
        " (chosen by link load), `rank`, or a list of all node indices.",
    )


SECTIONS: dict[str, type[Section]] = {
    "model": ModelSection,
    "batch": BatchSection,
    "parallelism": ParallelismSection,
    "parallelism.layers": LayerSection,
    "training": TrainingSection,
    "synchronization": SynchronizationSection,
    "rollout": RolloutSection,
    "stage_times": StageTimesSection,
    "device_step": DeviceStepSection,
    "cluster": ClusterSection,
    "cluster.node": NodeSection,
    "cluster.network": NetworkSection,
    "cluster.network.degraded": DegradedSection,
    "cluster.sites": SitesSection,
    "cluster.background": BackgroundSection,
    "cluster.groups": GroupSection,
    "cluster.stragglers": StragglerSection,
    "cluster.pauses": PauseSection,
    "cluster.slowdowns": SlowdownsSection,
    "run": RunSection,
    "expect": ExpectSection,
    "imported": ImportedSection,
    "collective": CollectiveSection,
    "similarity_search": SimilaritySearchSection,
}
TEXT_KEYS = ("title", "description")
ARRAY_TABLES = (
    "cluster.network.degraded",
    "cluster.background",
    "cluster.groups",
    "cluster.stragglers",
    "parallelism.layers",
)
"""Arrays of tables, which may appear several times, such as `[[cluster.background]]`."""


def section_keys(section_class: type[Section]) -> list[str]:
    """Return the TOML keys of a section class, in order."""
    fields = section_class.model_fields.items()
    return [field.alias or name for name, field in fields]


def strip_array_indices(key: str) -> str:
    """Return `key` without its array indices.

    >>> strip_array_indices("cluster.background[1].rate")
    'cluster.background.rate'
    """
    return re.sub(r"\[\d+\]", "", key)


def table_keys(table: str) -> list[str]:
    """Return the keys that a plan section allows; '' names the top level of the file."""
    if table:
        return section_keys(SECTIONS[strip_array_indices(table)])
    return [*TEXT_KEYS, *(name for name in SECTIONS if "." not in name)]


def _list_plan_keys() -> tuple[str, ...]:
    section_names = [section_name for section_name in SECTIONS if section_name not in ARRAY_TABLES]
    keys = [
        f"{section_name}.{key}"
        for section_name in section_names
        for key in table_keys(section_name)
    ]
    return (*TEXT_KEYS, *(key for key in keys if key not in SECTIONS or key in ARRAY_TABLES))


_PLAN_KEYS = _list_plan_keys()


def plan_keys() -> tuple[str, ...]:
    """Return every dotted key of a plan that holds a value."""
    return _PLAN_KEYS
