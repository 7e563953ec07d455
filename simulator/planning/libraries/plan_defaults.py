"""Apply the library that `training.library` names to a plan: its defaults and layout checks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from math import inf
from typing import Any

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    device_fuses_kernels,
    is_transformer,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    PlanSections,
    build_support_issue,
)
from rehearsal.simulator.planning.libraries.registry import TOOLS, find_backend, resolve_library
from rehearsal.simulator.planning.libraries.unset_option_defaults import (
    list_job_defaults,
    select_library,
)
from rehearsal.simulator.planning.rules.sharding import has_effect_at_zero_stage
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    SCHEME_KEYS,
    get_scheme_spec,
)
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.planning.text.toml_writer import toml_value

_TRANSFORMER_KEY_PREFIXES = ("model.", "parallelism.recompute", "parallelism.sequence")
"""Prefixes of the keys that apply only to transformers."""


def library_defaults(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that the plan's library and tool give to unset keys, by dotted key.

    The library's overrides are included. `sections` may have the defaults applied already.
    """
    training = sections.get("training")
    if not isinstance(training, TrainingSection) or not (training.library or training.tool):
        return {}
    values = _list_values(sections)
    # A job's options come first, because the library's computed defaults depend on them.
    job_defaults = _list_job_defaults(sections, values)
    applied_defaults = dict(_iter_applicable_defaults(job_defaults, sections, values))
    if (name := values["training"]["library"]) is None:
        return {}
    library = resolve_library(name, training.tool)
    defaults = {
        k: v for k, v in library.get_defaults(sections).items() if k not in applied_defaults
    }
    applied_defaults |= _iter_applicable_defaults(defaults, sections, values)
    for key, override in library.overrides.items():
        if (value := _evaluate_default(override, values)) is not None:
            section, _, name = key.partition(".")  # the other defaults follow the value in use
            changed = {**sections, section: sections[section].with_derived(**{name: value})}
            return {**library_defaults(changed), key: value}
    return applied_defaults


def list_library_keys(sections: Mapping[str, Any]) -> list[str]:
    """Return the keys that the plan's library may set, here or in a derived plan."""
    training = sections["training"]
    if training.library is None:
        return []
    library = resolve_library(training.library, training.tool)
    return [*list_job_keys(sections), *library.get_defaults(sections), *library.overrides]


def list_job_keys(sections: Mapping[str, Any]) -> list[str]:
    """Return the keys whose defaults come from the options of the plan's tool."""
    if sections["training"].tool is None:
        return []
    defaults = _list_job_defaults(sections, _list_values(sections))
    return [key for key, value in defaults.items() if value is not None]


def settle_job_defaults(
    tables: Mapping[str, Any], check: Callable[[Mapping[str, Any]], list[PlanIssue]]
) -> Mapping[str, Any]:
    """Add the library that a tool selects, and keep out its defaults that make the plan invalid.

    Such a key counts as set to the value that it has without a tool.
    """

    def count_issues(candidate: Mapping[str, Any]) -> float:
        try:
            return len(check(candidate))
        except ValueError:  # a default of `[model]` that the model lacks
            return inf

    if not (keys := list_job_keys(tables)):
        return tables
    library = _list_job_defaults(tables, _list_values(tables))["training.library"]
    tables = {**tables, "training": tables["training"].with_derived(library=library)}
    if not (num_issues := count_issues(tables)):
        return tables
    fallbacks = library_defaults({**tables, "training": tables["training"].with_derived(tool=None)})
    for key in keys:
        section, _, name = key.partition(".")
        if num_issues and (table := tables.get(section)) and name not in table.model_fields_set:
            value = fallbacks.get(key, getattr(table, name))
            changed = {**tables, section: table.model_copy(update={name: value})}
            if (count := count_issues(changed)) < num_issues:
                tables = changed
                num_issues = count
    return tables


def _list_values(sections: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    return {
        name: dict(vars(table)) for name, table in sections.items() if isinstance(table, Section)
    }


def _list_job_defaults(sections: Mapping[str, Any], values: SectionValues) -> LibraryDefaults:
    """Return the library and the option values of a job that leaves them to its tool."""
    training = sections["training"]
    imported = sections.get("imported")
    if training.tool is None or (imported and imported.omits_tool_options):
        return {}
    if not values.keys() >= {"model", "batch", "parallelism", "cluster"}:  # one is invalid
        return {}
    tool = TOOLS[training.tool]
    library = training.library or select_library(tool, sections["parallelism"], values)
    backend = tool.backends.get(library)
    defaults = list_job_defaults(tool, backend, values) if backend else {}
    return {"training.library": library, **defaults}


def with_library_defaults(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the library's defaults, without marking the keys as set by the user."""
    changes: dict[str, dict[str, Any]] = {}
    for key, value in library_defaults(sections).items():
        section, _, name = key.partition(".")
        changes.setdefault(section, {})[name] = value
    updated = dict(sections)
    for section, values in changes.items():
        updated[section] = sections[section].with_derived(**values)
    return updated


def describe_default_source(training: TrainingSection) -> str:
    """Return the keys that select a plan's defaults, for messages."""
    if "library" not in training.model_fields_set:
        return f'tool = "{training.tool}"'
    backend = find_backend(training.library, training.tool)
    tool_text = f' with tool = "{training.tool}"' if backend else ""
    return f'library = "{training.library}"{tool_text}'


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
        source = describe_default_source(sections["training"])
        assignments = " and ".join(f"{key} = {toml_value(applied_defaults[key])}" for key in keys)
        yield replace(
            issue,
            problem=f"{issue.problem} ({source} sets {assignments})",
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
        return name not in SCHEME_KEYS or name in get_scheme_spec(values[section]["scheme"]).keys
    return True


def check_library_support(plan: PlanSections, *, is_extended: bool = False) -> list[PlanIssue]:
    """Return the settings of a plan that its library and tool cannot launch.

    The list is empty if the library can launch the layout, or if the plan names no
    library. Nothing is simulated, so a search can call this for every candidate.

    Args:
        is_extended: Whether the job's own code may add the library's `extensions`.
    """
    if plan.training.library is None:
        return []
    library = resolve_library(plan.training.library, plan.training.tool)
    support = library.support.extend(plan.parallelism) if is_extended else library.support
    issues = list(support.check(plan, library.name))
    if _may_split_batch_unevenly(plan) and not library.allows_uneven_batches:
        feature = "unequal numbers of micro-batches across replicas"
        hint = 'use "even", or your own training loop with library = "ddp"'
        issues.append(build_support_issue("batch.balance", library.name, feature, hint))
    return issues


def _may_split_batch_unevenly(plan: PlanSections) -> bool:
    """Return whether the plan balances its batch among replicas that cannot get equal shares."""
    batch = plan.batch
    dp_size = plan.parallelism.data
    if batch.balance != "time" or dp_size == 1:
        return False
    return plan.cluster.has_unequal_nodes or batch.global_ % (batch.micro * dp_size) > 0
