"""Check that exporting and importing a plan gives the same job, or names each key that it loses.

The check knows nothing of how an export finds those keys. The importer restores the keys that
the file's header names, so the imported plan must predict the same step time and memory.
"""

import re
import traceback
from contextlib import suppress
from math import isclose

from rehearsal import PlanError, RehearsalError, export_one_rank, export_plan, import_plan, simulate
from tests.oracles.simulator_access import is_benchmark, load

TARGETS = "megatron-lm torchtitan torchtitan-0.4 deepspeed accelerate transformers verl".split()  # noqa: SIM905
MAX_RETRIES = 6
TOLERANCE = 1e-6
WINDOW_KEY = "cluster.network.window"
WINDOW_TOLERANCE = 0.02
NAMED_KEY = re.compile(r'^(?:# | +")  (\w+(?:\.\w+)+) = ', re.MULTILINE)
HEADLINE_LIBRARY = re.compile(r'with the settings of library = \\?"([\w.-]+)')


def find_round_trip_failures(plan, folder):
    """Return the failures of a plan's exports, and the number that were not refused."""
    if is_benchmark(plan):
        return [], 0
    failures, texts = [], set()
    for target in (None, *TARGETS):
        try:
            exported = _export_accepted_part(plan, target)
            if exported and exported[1] not in texts:
                texts.add(exported[1])
                found = check_export(*exported, folder)
                failures += [f"export to {target or 'its library'}: {text}" for text in found]
        except Exception:  # noqa: BLE001 - any other error than a refusal is the finding
            failures.append(f"export to {target}: internal error\n{traceback.format_exc()}")
    try:
        with suppress(RehearsalError):
            export_one_rank(load(plan))
    except Exception:  # noqa: BLE001 - as above
        failures.append(f"export of one rank: internal error\n{traceback.format_exc()}")
    return failures, len(texts)


def _export_accepted_part(plan, target):
    """Return a plan without the keys that the target refuses, and its export; or None."""
    for _ in range(MAX_RETRIES):
        try:
            text = export_plan(load(plan), target)
        except RehearsalError as error:
            refused = {fault.key for fault in getattr(error, "faults", ())} & plan.keys()
            if not refused:
                break
            plan = {key: value for key, value in plan.items() if key not in refused}
            continue
        # Another library has other defaults, so only a plan of that library is the same job.
        library = HEADLINE_LIBRARY.search(text)[1]
        if plan.get("training.library") == library:
            return plan, text
        plan = plan | {"training.library": library}
    return None


def check_export(plan, text, folder):
    """Yield the differences between a plan and the import of its export."""
    if text.startswith("#!/usr/bin/env python"):
        compile(text, "job.py", "exec")  # the importer reads no Python
        return
    suffix = "json" if text.startswith("{") else "sh" if text.startswith("#!") else "yaml"
    path = folder / f"job.{suffix}"
    path.write_text(text)
    try:
        imported = import_plan(path).plan
    except PlanError as error:
        yield f"the import is refused: {error}"
        return
    source = load(plan)
    if source.training.tool is None:
        # The importer names the program that the file starts, which the plan left open.
        imported = imported.replace({"training.tool": None})
    expected, found = _predict(source), _predict(imported)
    window = imported.cluster.network and imported.cluster.network.window
    if window and expected and found and WINDOW_KEY not in plan:
        # On a long link, an export sets the smallest buffers that cost at most 2 % of the time.
        if found[0] > (1 + WINDOW_TOLERANCE) * expected[0]:
            yield f"the exported buffers take {found[0]} s instead of {expected[0]} s"
        expected = _predict(source.replace({WINDOW_KEY: f"{window:.0f} B"}))
    if not _is_same(expected, found):
        yield (
            f"step time and memory are {expected}, but {found} after the import,"
            f" with the named keys {NAMED_KEY.findall(text)}"
        )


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
