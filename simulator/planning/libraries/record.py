"""Everything that Rehearsal knows about one training library."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rehearsal.simulator.planning.libraries.computed_defaults import LibraryDefaults
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport, PlanSections
from rehearsal.simulator.planning.libraries.memory_options import LAYOUT_ONLY, MemoryOptions
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.traits import Traits


class Successor(NamedTuple):
    """The record that describes a package from the release `since` on."""

    name: str
    package: str
    since: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Library:
    """A training library, or one version or recipe of it.

    Fields:
        name: The value of `training.library`. No behaviour depends on it.
        defaults: The values of unset plan keys, or a function that selects them by the plan's
            sections.
        overrides: Values that replace even those that the plan sets.
        support: The parallel layouts that it can launch.
        allows_uneven_batches: Whether its replicas can run different numbers of micro-batches in
            a step, which needs a training loop that each rank controls.
        option_names: The names of its options, for each of its config files and command lines.
        memory_options: Its options that save GPU memory, or a function that selects them.
        export_formats: The formats of `simulate export` that launch it; the first is the default.
        trainer_library: The library that an export runs instead, if that has other kernels.
        lora_library: The library of a tool's job with LoRA, which loads the model in 16 bits.
        sharded_recipe: The library that adds the distributed optimizer, which large runs use.
        has_tuning_flags: Whether large runs commonly add Megatron-LM's flags for a fused loss and
            the interleaved schedule.
        successor: The library that an import selects instead if the job runs a later release. A
            search proposes it if this one can launch no layout.
    """

    name: str
    defaults: LibraryDefaults | Callable[[Mapping[str, Any]], LibraryDefaults]
    overrides: LibraryDefaults = field(default_factory=dict)
    traits: Traits = field(default_factory=Traits)
    support: LibrarySupport
    allows_uneven_batches: bool = False
    option_names: tuple[OptionNames, ...] = ()
    memory_options: MemoryOptions | Callable[[PlanSections], MemoryOptions] = LAYOUT_ONLY
    export_formats: tuple[str, ...] = ()
    trainer_library: str | None = None
    lora_library: str | None = None
    sharded_recipe: str | None = None
    has_tuning_flags: bool = False
    successor: Successor | None = None

    def get_defaults(self, sections: Mapping[str, Any]) -> LibraryDefaults:
        """Return the defaults for a plan's sections, some of which may be invalid."""
        return self.defaults(sections) if callable(self.defaults) else self.defaults

    def get_memory_options(self, plan: PlanSections) -> MemoryOptions:
        """Return the memory options of the library, as it would run a plan's layout."""
        return self.memory_options(plan) if callable(self.memory_options) else self.memory_options
