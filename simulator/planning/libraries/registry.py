"""Look up the library that `training.library` names, and apply its defaults to a plan."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.libraries import supported_layouts
from rehearsal.simulator.planning.libraries.defaults import (
    DEFAULTS_BY_LIBRARY,
    LibraryDefaults,
    SectionValues,
    deepspeed_defaults,
    deepspeed_shards_optimizer_without_zero,
    device_fuses_kernels,
    is_transformer,
)
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport, PlanSections
from rehearsal.simulator.planning.rules.sharding import has_effect_at_zero_stage
from rehearsal.simulator.planning.tables.section_registry import (
    ClusterSection,
    Section,
    TrainingSection,
)
from rehearsal.simulator.planning.tables.synchronization_schemes import schemes_accepting
from rehearsal.simulator.planning.tables.value_types import Library
from rehearsal.simulator.planning.text.toml_writer import toml_value

_TRANSFORMER_KEY_PREFIXES = ("model.", "parallelism.recompute", "parallelism.sequence")
"""Prefixes of the keys that apply only to transformers."""


def library_defaults(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that the plan's library gives to unset keys, by dotted key.

    DeepSpeed's bf16 optimizer also overrides a ZeRO stage of 0. `sections` may have the defaults
    applied already.
    """
    training = sections.get("training")
    if not isinstance(training, TrainingSection) or training.library is None:
        return {}
    values = {
        name: dict(section) for name, section in sections.items() if isinstance(section, Section)
    }
    defaults = LIBRARIES[training.library].defaults(sections)
    applied_defaults = dict(_iter_applicable_defaults(defaults, sections, values))
    if training.library == "deepspeed" and deepspeed_shards_optimizer_without_zero(values):
        applied_defaults["parallelism.zero"] = 1
    return applied_defaults


def with_library_defaults(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the library's defaults, without marking the keys as set by the user."""
    changes: dict[str, dict[str, Any]] = {}
    for key, value in library_defaults(sections).items():
        section, _, name = key.partition(".")
        changes.setdefault(section, {})[name] = value
    updated = dict(sections)
    for section, values in changes.items():
        updated[section] = sections[section].with_derived(**values)
    training, cluster = updated.get("training"), updated.get("cluster")
    if isinstance(cluster, ClusterSection) and training and training.library:
        updated["cluster"] = cluster.with_default_nics()
    return updated


def annotate_library_defaults(
    issues: Iterable[PlanIssue], sections: Mapping[str, Any]
) -> Iterator[PlanIssue]:
    """Add to each plan error the library defaults that set the keys it mentions."""
    applied_defaults = library_defaults(sections)
    for issue in issues:
        keys = [key for key in (issue.key, *issue.related_keys) if key in applied_defaults]
        if not keys:
            yield issue
            continue
        library = sections["training"].library
        assignments = " and ".join(f"{key} = {toml_value(applied_defaults[key])}" for key in keys)
        yield replace(
            issue,
            problem=f'{issue.problem} (library = "{library}" sets {assignments})',
            related_keys=(*issue.related_keys, "training.library"),
        )


def _iter_applicable_defaults(
    defaults: LibraryDefaults, sections: Mapping[str, Any], values: dict[str, dict[str, Any]]
) -> Iterator[tuple[str, Any]]:
    """Yield the library's default for each unset plan key, and add it to `values`."""
    has_attention = is_transformer(sections.get("model"))
    # Order matters: a computed default sees the defaults that precede it.
    for key, default in defaults.items():
        section, _, name = key.partition(".")
        is_explicit = section in values and name in sections[section].model_fields_set
        if section not in values or is_explicit or not _key_has_effect(key, values):
            continue
        if key.startswith(_TRANSFORMER_KEY_PREFIXES) and not has_attention:
            continue
        value = _evaluate_default(default, values)
        if key == "model.kernels" and value != "xla" and device_fuses_kernels(values):
            value = "compiled"
        if value is not None:
            values[section][name] = value
            yield key, value


def _evaluate_default(default: Any, values: SectionValues) -> Any:
    """Evaluate a library default, or return None if it reads an invalid plan section."""
    try:
        return default(values) if callable(default) else default
    except KeyError:
        return None


def _key_has_effect(key: str, values: SectionValues) -> bool:
    """Return whether a plan key matters under the plan's ZeRO, recompute and sync settings."""
    section, _, name = key.partition(".")
    if key == "parallelism.recompute" and values[section]["recompute_modules"]:
        return False
    if section == "parallelism":
        return has_effect_at_zero_stage(name, values[section]["zero"])
    if section == "synchronization":
        schemes = schemes_accepting(name)
        return schemes is None or values[section]["scheme"] in schemes
    return True


class LibraryRecord(NamedTuple):
    """The default settings and the supported parallel layouts of a training library.

    Fields:
        defaults: Maps the sections of a plan to the library's default settings.
    """

    defaults: Callable[[Mapping[str, Any]], LibraryDefaults]
    support: LibrarySupport


def _build_records(support: LibrarySupport, *names: Library) -> dict[Library, LibraryRecord]:
    # A function binds `name`; a lambda in the comprehension would see only the last one.
    def build_record(name: Library) -> LibraryRecord:
        return LibraryRecord(lambda _: DEFAULTS_BY_LIBRARY[name], support)

    return {name: build_record(name) for name in names}


LIBRARIES: Mapping[Library, LibraryRecord] = {
    **_build_records(
        supported_layouts.MEGATRON,
        *("megatron-lm", "megatron-recipe", "megatron-bridge", "megatron-bridge-performance"),
        *("nemo", "nemo-performance"),
    ),
    "deepspeed": LibraryRecord(deepspeed_defaults, supported_layouts.DEEPSPEED),
    **_build_records(supported_layouts.TORCHTITAN, "torchtitan"),
    **_build_records(supported_layouts.TORCHTITAN_0_4, "torchtitan-0.4"),
    **_build_records(supported_layouts.TORCHTITAN_2026_08, "torchtitan-2026-08"),
    **_build_records(supported_layouts.TORCHTITAN_COMPILED, "torchtitan-compiled"),
    **_build_records(supported_layouts.DDP, "ddp"),
    **_build_records(supported_layouts.FSDP, "fsdp"),
    **_build_records(supported_layouts.HF_DDP, "hf-ddp", "hf-ddp-5"),
    **_build_records(supported_layouts.UNSLOTH, "unsloth"),
    **_build_records(supported_layouts.HF_FSDP, "hf-fsdp"),
    **_build_records(supported_layouts.LLM_FOUNDRY, "llm-foundry"),
    **_build_records(supported_layouts.MAXTEXT, "maxtext"),
    **_build_records(supported_layouts.INTERNEVO, "internevo"),
    **_build_records(supported_layouts.NANOTRON, "nanotron"),
    **_build_records(supported_layouts.FMS_FSDP, "fms-fsdp"),
    **_build_records(supported_layouts.HOROVOD, "horovod"),
    **_build_records(supported_layouts.TENSORFLOW, "tensorflow"),
    **_build_records(supported_layouts.MXNET, "mxnet"),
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
