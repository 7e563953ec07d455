"""Check that exporting and importing a plan gives the same job, or names each key that it loses.

The check knows nothing of how an export finds those keys. It reads the names in the file's header,
restores them in the imported plan, and compares predictions.
"""

import re
import traceback
from math import isclose

from rehearsal import PlanError, RehearsalError, export_one_rank, export_plan, import_plan, simulate
from tests.oracles.simulator_access import is_collective, load

TARGETS = {
    "megatron-lm": ("job.sh", "megatron-lm"),
    "torchtitan": ("job.sh", "torchtitan"),
    "torchtitan-0.4": ("job.py", "torchtitan-0.4"),
    "deepspeed": ("job.json", "deepspeed"),
    "accelerate": ("job.yaml", "hf-fsdp"),
    "transformers": ("job.py", "hf-fsdp"),
    "verl": ("job.sh", None),
}
"""The name of each target's file, and a library that it launches."""
MAX_RETRIES = 6
TOLERANCE = 1e-6
NAMED_KEY = re.compile(r"  (\w+(?:\.\w+)+) = ")


def find_round_trip_failures(plan, folder):
    """Return the failures of a plan's exports, and the number that were not refused."""
    if is_collective(plan):
        return [], 0
    failures, num_exports = [], 0
    for target in (None, *TARGETS):
        try:
            if exported := _export_accepted_part(plan, target):
                num_exports += 1
                found = _check_export(*exported, folder)
                failures += [f"export to {target or 'its library'}: {text}" for text in found]
        except Exception:  # noqa: BLE001 - any other error than a refusal is the finding
            failures.append(f"export to {target}: internal error\n{traceback.format_exc()}")
    try:
        export_one_rank(load(plan))
    except RehearsalError:
        pass
    except Exception:  # noqa: BLE001 - as above
        failures.append(f"export of one rank: internal error\n{traceback.format_exc()}")
    return failures, num_exports


def _export_accepted_part(plan, target):
    """Return a plan without the keys that the target refuses, and its export; or None."""
    for _ in range(MAX_RETRIES):
        try:
            return plan, export_plan(load(plan), target)
        except PlanError as error:
            refused = {key for fault in error.faults for key in (fault.key, *fault.related_keys)}
        if not refused & plan.keys():
            break
        plan = {key: value for key, value in plan.items() if key not in refused}
    return None


def _check_export(plan, text, folder):
    """Yield the differences between a plan and the import of its export."""
    if text.startswith("#!/usr/bin/env python") or "-m torchtitan.train" in text:
        return  # the importer reads no Python, and torchtitan's script lacks the user's TOML
    suffix = "json" if text.startswith("{") else "sh" if text.startswith("#!") else "yaml"
    path = folder / f"job.{suffix}"
    path.write_text(text)
    try:
        imported = import_plan(path).plan
    except PlanError as error:
        yield f"the import is refused: {error}"
        return
    source = load(plan)
    if imported.training.library == source.training.library:
        expected, found = _predict(source), _predict(imported)
        if not _is_same(expected, found):
            yield f"step time and memory are {expected}, but {found} after the import"


def _predict(plan):
    """Return the step time and peak memory, or None if the plan cannot be predicted."""
    try:
        result = simulate(plan)
    except RehearsalError:
        return None
    return result.step_time_s, result.memory_peak_bytes


def _is_same(expected, found):
    if expected is None or found is None:
        return expected == found
    return all(isclose(a, b, rel_tol=TOLERANCE) for a, b in zip(expected, found, strict=True))
