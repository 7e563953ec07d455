"""Find the keys of a plan that an exported file does not carry, by one walk over all of them.

A file that the importer reads is imported, and compared with the plan. A Python script is written
again without each key. Neither way knows any format's options, so a new plan key needs no code.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.importer import import_plan
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.section_registry import SECTIONS
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.units import Seconds

PlanValues = dict[str, Any]
"""TOML values by dotted key. None stands for a key that must stay unset."""

_MODEL_SOURCES = ("model.name", "model.file", "model.family", "model.parameters")
_DEFAULT_SOURCES = (*_MODEL_SOURCES, "training.library", "training.tool")
_HEADLINE_KEYS = ("cluster.device", "cluster.nodes", "cluster.gpus_per_node", "training.library")
_JOB_TABLES = ("model.", "batch.", "parallelism.", "training.")


def list_values(plan: Plan, *, with_defaults: bool = False) -> PlanValues:
    """Return the values of all keys that describe a plan's job."""
    tables = plan.model_dump(by_alias=True, exclude_none=True, exclude_unset=not with_defaults)
    tables = plan.written(tables)
    return {
        key: value
        for name, table in tables.items()
        if name in SECTIONS and name != "imported"
        for key, value in _walk(name, table)
    }


def _walk(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    if key in SECTIONS and isinstance(value, Mapping):
        for name, item in value.items():
            yield from _walk(f"{key}.{name}", item)
    else:
        yield key, value


def find_changed_values(plan: Plan, other: Plan, *, with_defaults: bool = False) -> PlanValues:
    """Return the values of a plan that another plan does not have."""
    others = list_values(other, with_defaults=True)
    values = list_values(plan, with_defaults=with_defaults)
    return {key: value for key, value in values.items() if others.get(key) != value}


def find_lost_on_import(
    plan: Plan, write: Callable[[PlanValues], str], write_plan: Callable[[Plan], str], name: str
) -> PlanValues:
    """Return the values that a file's header must list for its import to be the plan's job.

    Args:
        write: Returns the file's text, with the given values in its header.
        write_plan: Returns the text for another plan.
        name: The file's name.
    """
    lost: PlanValues = {}
    with TemporaryDirectory() as folder:
        path = Path(folder, name)
        # A listed key changes the defaults of others, so each round lists only the first causes.
        while True:
            path.write_text(write(lost), "utf-8")
            for values in _compare_with_import(plan, path, write_plan):
                newly_lost = {key: value for key, value in values.items() if key not in lost}
                if newly_lost:
                    lost |= newly_lost
                    break
            else:
                return lost


def _compare_with_import(
    plan: Plan, path: Path, write_plan: Callable[[Plan], str]
) -> Iterator[PlanValues]:
    """Yield what the import lacks: sources of defaults, set keys, defaults, then unset keys."""
    read_values: PlanValues = {}
    try:
        result = import_plan(path)
        read_values = dict(flatten_config(tomllib.loads(result.text)))
        imported = result.plan
        has_same_shape = _has_same_shape(plan, imported)
    except PlanError:  # without the header, the job may lack its model or its cluster
        unread = {k: v for k, v in list_values(plan).items() if read_values.get(k) != v}
        yield {key: value for key, value in unread.items() if key.startswith("model.")}
        yield {key: value for key, value in unread.items() if key.startswith("cluster.")}
        yield unread
        return

    # A value that the importer had to guess counts as lost, even if the guess is right.
    changed = find_changed_values(plan, imported, with_defaults=True)
    written = list_values(plan)
    guesses = imported.imported.guesses if imported.imported else ()
    changed |= {guess.key: written[guess.key] for guess in guesses if guess.key in written}
    if has_same_shape:  # options may spell out a named model
        shape = plan.build_model().shape
        changed = {
            key: value
            for key, value in changed.items()
            if key not in _MODEL_SOURCES and not hasattr(shape, key.removeprefix("model."))
        }

    # The model, library and tool come first, because they decide the defaults of other keys.
    yield {key: value for key, value in changed.items() if key in _DEFAULT_SOURCES}
    yield {key: written[key] for key in changed if key in written}
    # A differing default is listed if the import accepts it, unless both plans leave it open.
    chosen_keys = plan.automatic_keys & imported.automatic_keys
    yield {
        key: value
        for key, value in changed.items()
        if key not in chosen_keys and _try_replace(imported, key, value)
    }
    yield dict.fromkeys(_find_added_keys(plan, imported, write_plan))


def _find_added_keys(
    plan: Plan, imported: Plan, write_plan: Callable[[Plan], str]
) -> Iterator[str]:
    """Yield the keys that only the import sets, unless the file spells out the plan's own choice.

    Setting a key to the value that the plan chooses anyway leaves the file unchanged. So does a
    key for which the file has no option, such as a kernel, but that changes what the job computes.
    """
    values = list_values(plan, with_defaults=True)
    for key, value in list_values(imported).items():
        if key in values or key in _DEFAULT_SOURCES:
            continue
        with_key = _try_replace(plan, key, value)
        if with_key is None:
            continue
        if write_plan(with_key) != write_plan(plan):
            yield key
            continue
        may_select_kernels = key.startswith(("model.", "training."))
        if may_select_kernels and _time_layers(with_key) != _time_layers(plan):
            yield key


def _time_layers(plan: Plan) -> list[Seconds]:
    """Return the time of each distinct layer of a plan's model, which depends on its kernels."""
    resolved = resolve_plan(plan)
    cost_model = build_cost_model(resolved)
    shard = resolved.timing_shard_spec
    layers = resolved.built_model.layer_counts
    return [cost_model.layer_time(lower_layer(resolved, layer, shard)) for layer in layers]


def _has_same_shape(plan: Plan, imported: Plan) -> bool:
    shape = plan.build_model().shape
    imported_shape = imported.build_model().shape
    is_guess = imported.imported and any(g.key == "model.name" for g in imported.imported.guesses)
    return shape is not None and shape == imported_shape and not is_guess


def _try_replace(plan: Plan, key: str, value: Any) -> Plan | None:
    with suppress(PlanError):
        return plan.replace({key: value})
    return None


def find_unread_values(plan: Plan, write: Callable[[Plan], str]) -> PlanValues:
    """Return the values of a plan without which a script has the same code.

    Args:
        write: Returns the script of a plan.
    """
    code = _strip_comments(write(plan))
    unread = {}
    for key, value in list_values(plan).items():
        if key in _HEADLINE_KEYS:  # the header's first sentence states them
            continue
        try:
            without = plan.replace({key: None})
            # A key with its default value needs no listing, although the code stays the same.
            is_default = list_values(without, with_defaults=True).get(key) == value
            is_read = is_default or _strip_comments(write(without)) != code
        except PlanError:  # other keys need it; a script builds the job, but not its hardware
            is_read = key.startswith(_JOB_TABLES)
        if not is_read:
            unread[key] = value
    return unread


def _strip_comments(script: str) -> list[str]:
    return [line for line in script.splitlines() if not line.startswith("#")]
