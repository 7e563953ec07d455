"""One record per value of `training.library`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.libraries import supported
from rehearsal.simulator.planning.libraries.defaults import DEFAULTS, Defaults, of_deepspeed
from rehearsal.simulator.planning.libraries.support import Job, Support
from rehearsal.simulator.planning.tables.value_types import Library


class LibraryRecord(NamedTuple):
    """What is known about a training library.

    Fields:
        defaults: its default settings, given the tables of a plan.
        support: the layouts that it can launch, and the version that was checked.
    """

    defaults: Callable[[Mapping[str, Any]], Defaults]
    support: Support


def _records(support: Support, *names: Library) -> dict[Library, LibraryRecord]:
    def record(name: Library) -> LibraryRecord:
        return LibraryRecord(lambda _: DEFAULTS[name], support)

    return {name: record(name) for name in names}


LIBRARIES: Mapping[Library, LibraryRecord] = {
    **_records(
        supported.MEGATRON,
        "megatron-lm",
        "megatron-recipe",
        "megatron-bridge",
        "megatron-bridge-performance",
        "nemo",
        "nemo-performance",
    ),
    "deepspeed": LibraryRecord(of_deepspeed, supported.DEEPSPEED),
    **_records(supported.TORCHTITAN, "torchtitan"),
    **_records(supported.TORCHTITAN_2026_08, "torchtitan-2026-08"),
    **_records(supported.TORCHTITAN_COMPILED, "torchtitan-compiled"),
    **_records(supported.DDP, "ddp"),
    **_records(supported.FSDP, "fsdp"),
    **_records(supported.HF_DDP, "hf-ddp", "hf-ddp-5"),
    **_records(supported.HF_FSDP, "hf-fsdp"),
    **_records(supported.LLM_FOUNDRY, "llm-foundry"),
    **_records(supported.MAXTEXT, "maxtext"),
    **_records(supported.INTERNEVO, "internevo"),
    **_records(supported.NANOTRON, "nanotron"),
    **_records(supported.FMS_FSDP, "fms-fsdp"),
    **_records(supported.HOROVOD, "horovod"),
    **_records(supported.TENSORFLOW, "tensorflow"),
    **_records(supported.MXNET, "mxnet"),
}


def unsupported(plan: Job) -> list[Fault]:
    """The settings of a plan that its `training.library` cannot launch.

    The list is empty if the library can launch the layout, or if the plan names no
    library. Nothing is simulated, so a search can call this for every candidate.
    """
    library = plan.training.library
    if library is None:
        return []
    return list(LIBRARIES[library].support.faults(plan, library))
