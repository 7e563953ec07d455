"""Infer what the user stated from a run's plan of format 8 or earlier, which has its defaults too.

A value that was the default of its release counts as unstated, unless the run's library or tool had
its own default of that key. A value that the release may have chosen, such as the micro-batch size,
counts as stated. The user may have meant either otherwise, so the run keeps both kinds in
`possibly_stated`.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterator
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.planning.text.dotted_values import iter_dotted_values, without_keys
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.stored_plans import PlanValues, describe_measured_plan
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement

# Profiles name their release since 0.7. Before that, a key that it introduced shows it.
_FIRST_RELEASES = {"training.expandable_segments": "0.6", "batch.attends_across_samples": "0.5"}
_LORA_KEYS = ("model.adapter_precision", "training.parameter_precision")


def list_stated_plans(measurement: StoredMeasurement, release: str) -> list[StoredMeasurement]:
    """Return a run of a profile of `release` with what its user stated. The first valid one holds.

    If a plan is invalid without an old default, the user has stated that.
    """
    if measurement.defaults:
        return [measurement]
    return [_without_defaults(measurement, release), measurement]


def _without_defaults(measurement: StoredMeasurement, release: str) -> StoredMeasurement:
    values = describe_measured_plan(measurement).stated
    # A plan does not name the library that its tool selects.
    names = [measurement.settings.get("library"), values.get("training.tool")]
    earlier = _load_earlier_defaults()
    defaults = {
        key
        for key, value in iter_dotted_values(earlier["values"])
        if values.get(key) == value and not _has_any(earlier["set_by"].get(key, ()), names)
    }
    uncertain = set(_iter_chosen_keys(values, has_library=names[0] not in {None, "None"}))
    if not release:
        first_values = earlier["first_values"]
        uncertain |= {key for key, value in first_values.items() if values.get(key) == value}
    for addition in earlier["additions"]:
        keys = set(addition["keys"])
        if not _has_any(addition["names"], names):
            continue
        if _parse_release(release or _infer_release(values)) < _parse_release(addition["release"]):
            continue
        # A refit kept all of these keys in an older run, and gave the profile its own release.
        if not keys <= values.keys():
            defaults -= keys
        elif len(keys) == 1:  # the user is as likely to have stated it
            uncertain |= keys & defaults
            defaults -= keys
    tables = without_keys(resolve_aliases(tomllib.loads(measurement.plan)), defaults)
    possible = {key: value for key, value in values.items() if key in defaults | uncertain}
    return measurement.model_copy(
        update={"plan": to_toml(tables), "possibly_stated": to_toml(possible)}
    )


@cache
def _load_earlier_defaults() -> dict[str, Any]:
    path = Path(__file__).with_name("earlier_defaults.toml")
    return tomllib.loads(path.read_text(encoding="utf-8"))


def _has_any(listed: Collection[str], names: Collection[object]) -> bool:
    return any(name in listed for name in names)


def _parse_release(release: str) -> list[int]:
    """Return the numbers by which releases are ordered.

    >>> _parse_release("0.10.0+1f2e") > _parse_release("0.8")
    True
    """
    return [int(number) for number in re.findall(r"\d+", release.partition("+")[0])]


def _infer_release(values: PlanValues) -> str:
    return next((release for key, release in _FIRST_RELEASES.items() if key in values), "0.4")


def _iter_chosen_keys(values: PlanValues, *, has_library: bool) -> Iterator[str]:
    """Yield the keys whose values an earlier release may have chosen for this plan."""
    if "model.lora_rank" in values:
        yield from _LORA_KEYS
    if "rollout.prompts" in values:  # its choices were not written out
        return
    yield "batch.micro"
    if not has_library:
        yield from ("parallelism.zero", "parallelism.shard")
    elif values.get("parallelism.recompute") == "full":
        yield "parallelism.recompute"
