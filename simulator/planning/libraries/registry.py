"""The registry of training libraries, by value of `training.library`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.libraries import supported
from rehearsal.simulator.planning.libraries.defaults import (
    DEFAULTS,
    LibraryDefaults,
    deepspeed_defaults,
)
from rehearsal.simulator.planning.libraries.support import LibrarySupport, PlanSections
from rehearsal.simulator.planning.tables.value_types import Library


class LibraryRecord(NamedTuple):
    """The defaults and the supported layouts of a training library.

    Fields:
        defaults: Maps the tables of a plan to the library's default settings.
    """

    defaults: Callable[[Mapping[str, Any]], LibraryDefaults]
    support: LibrarySupport


def _build_records(support: LibrarySupport, *names: Library) -> dict[Library, LibraryRecord]:
    def build_record(name: Library) -> LibraryRecord:
        return LibraryRecord(lambda _: DEFAULTS[name], support)

    return {name: build_record(name) for name in names}


LIBRARIES: Mapping[Library, LibraryRecord] = {
    **_build_records(
        supported.MEGATRON,
        "megatron-lm",
        "megatron-recipe",
        "megatron-bridge",
        "megatron-bridge-performance",
        "nemo",
        "nemo-performance",
    ),
    "deepspeed": LibraryRecord(deepspeed_defaults, supported.DEEPSPEED),
    **_build_records(supported.TORCHTITAN, "torchtitan"),
    **_build_records(supported.TORCHTITAN_2026_08, "torchtitan-2026-08"),
    **_build_records(supported.TORCHTITAN_COMPILED, "torchtitan-compiled"),
    **_build_records(supported.DDP, "ddp"),
    **_build_records(supported.FSDP, "fsdp"),
    **_build_records(supported.HF_DDP, "hf-ddp", "hf-ddp-5"),
    **_build_records(supported.HF_FSDP, "hf-fsdp"),
    **_build_records(supported.LLM_FOUNDRY, "llm-foundry"),
    **_build_records(supported.MAXTEXT, "maxtext"),
    **_build_records(supported.INTERNEVO, "internevo"),
    **_build_records(supported.NANOTRON, "nanotron"),
    **_build_records(supported.FMS_FSDP, "fms-fsdp"),
    **_build_records(supported.HOROVOD, "horovod"),
    **_build_records(supported.TENSORFLOW, "tensorflow"),
    **_build_records(supported.MXNET, "mxnet"),
}


def check_library_support(plan: PlanSections) -> list[PlanIssue]:
    """Return the settings of a plan that its `training.library` cannot launch.

    The list is empty if the library can launch the layout, or if the plan names no
    library. Nothing is simulated, so a search can call this for every candidate.
    """
    library = plan.training.library
    if library is None:
        return []
    return list(LIBRARIES[library].support.check(plan, library))
