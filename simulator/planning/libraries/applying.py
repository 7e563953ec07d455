"""Fill in the keys that a plan does not set with the defaults of its library."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.libraries.defaults import (
    Defaults,
    Values,
    fuses_kernels,
    is_transformer,
    shards_at_stage_zero,
)
from rehearsal.simulator.planning.libraries.records import LIBRARIES
from rehearsal.simulator.planning.rules.sharding import has_effect
from rehearsal.simulator.planning.tables.index import ClusterSection, Section, TrainingSection
from rehearsal.simulator.planning.tables.schemes import schemes_with
from rehearsal.simulator.planning.text.dumping import toml_value

_OF_TRANSFORMERS = ("model.", "parallelism.recompute", "parallelism.sequence")
"""Prefixes of the keys that apply only to transformers."""


def library_defaults(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Values that the plan's library gives to unset keys, by dotted key.

    DeepSpeed's bf16 optimizer also overrides a ZeRO stage of 0.

    Args:
        sections: the plan's tables by name, with or without the defaults applied.
    """
    training = sections.get("training")
    if not isinstance(training, TrainingSection) or training.library is None:
        return {}
    values = {
        name: dict(section) for name, section in sections.items() if isinstance(section, Section)
    }
    defaults = LIBRARIES[training.library].defaults(sections)
    taken = dict(_taken(defaults, sections, values))
    if training.library == "deepspeed" and shards_at_stage_zero(values):
        taken["parallelism.zero"] = 1
    return taken


def with_library(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the library's defaults, without marking the keys as set by the user."""
    changes: dict[str, dict[str, Any]] = {}
    for key, value in library_defaults(sections).items():
        section, _, name = key.partition(".")
        changes.setdefault(section, {})[name] = value
    filled = {n: _changed(each, changes.get(n)) for n, each in sections.items()}
    training, cluster = filled.get("training"), filled.get("cluster")
    if isinstance(cluster, ClusterSection) and training and training.library:
        filled["cluster"] = cluster.with_usual_adapters()
    return filled


def with_library_named(faults: Iterable[Fault], sections: Mapping[str, Any]) -> Iterator[Fault]:
    """Name the library in each error that involves one of its defaults."""
    taken = library_defaults(sections)
    for fault in faults:
        keys = [key for key in (fault.key, *fault.involves) if key in taken]
        if not keys:
            yield fault
            continue
        library = sections["training"].library
        values = " and ".join(f"{key} = {toml_value(taken[key])}" for key in keys)
        yield replace(
            fault,
            problem=f'{fault.problem} (library = "{library}" sets {values})',
            involves=(*fault.involves, "training.library"),
        )


def _changed(section: Any, changes: Mapping[str, Any] | None) -> Any:
    if not changes:
        return section
    return section.with_derived(**changes)


def _taken(
    row: Defaults, sections: Mapping[str, Any], values: dict[str, dict[str, Any]]
) -> Iterator[tuple[str, Any]]:
    """Yield the defaults of unset keys, and add them to `values`."""
    has_attention = is_transformer(sections.get("model"))
    for key, default in row.items():
        section, _, name = key.partition(".")
        is_given = section in values and name in sections[section].model_fields_set
        if section not in values or is_given or not _applies(key, values):
            continue
        if key.startswith(_OF_TRANSFORMERS) and not has_attention:
            continue
        value = _value(default, values)
        if key == "model.kernels" and value != "xla" and fuses_kernels(values):
            value = "compiled"
        if value is not None:
            values[section][name] = value
            yield key, value


def _value(default: Any, values: Values) -> Any:
    """Evaluate a default; None if it depends on an invalid table."""
    try:
        return default(values) if callable(default) else default
    except KeyError:
        return None


def _applies(key: str, values: Values) -> bool:
    """Whether a key has an effect, given the values of the other keys."""
    section, _, name = key.partition(".")
    if key == "parallelism.recompute" and values[section]["recompute_modules"]:
        return False
    if section == "parallelism":
        return has_effect(name, values[section]["zero"])
    if section == "synchronization":
        schemes = schemes_with(name)
        return schemes is None or values[section]["scheme"] in schemes
    return True
