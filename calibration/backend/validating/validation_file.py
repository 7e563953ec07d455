"""Save a validation while it runs, and tell how `calibrate --from-run` reads it.

The file is the JSON of `validate`. Its `overrides`, and those of each run in `plans`, turn the
user's plan into that run's, whose `stated_keys` then confirm it.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.stored_plans import describe_plan
from rehearsal.simulator.process.atomic_write import back_up, write_text
from rehearsal.simulator.version import SCHEMA_VERSION

DEFAULT_FILE = "validation.json"


class _Execution(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def can_calibrate(self) -> bool: ...


class Origin(NamedTuple):
    """What the user passed to `validate` besides the plans.

    Fields:
        overrides: As for `--set`.
        path: The file that the result is saved to.
    """

    overrides: tuple[str, ...] = ()
    path: Path | None = None

    def to_json(self) -> dict[str, Any]:
        """Return the entries of a validation's JSON that `calibrate` needs."""
        return {"schema_version": SCHEMA_VERSION, "overrides": list(self.overrides)}

    def advise(self, executions: Iterable[_Execution]) -> list[Finding]:
        """Return the next step, which is to calibrate; nothing if no run can."""
        names = dict.fromkeys(execution.name for execution in executions if execution.can_calibrate)
        if not names:
            return []
        words = ["simulate", "calibrate"]
        for name in names:
            plan = name if Path(name).is_file() else "PLAN.toml"
            words += ["--from-run", plan, str(self.path or DEFAULT_FILE)]
        condition = "" if self.path else f", after validating with --out {DEFAULT_FILE}"
        text = f"calibrate from these times{condition}"
        return [Finding("next step", text, command=shlex.join(words))]


def list_stated_keys(plan: Plan) -> dict[str, Any]:
    """Return what a plan states, by dotted key."""
    return dict(describe_plan(plan).stated)


class ValidationFile:
    """A file that each save replaces atomically. The first backs up an earlier validation."""

    def __init__(self, path: Path, log: Callable[[str], None]) -> None:
        """Warn now if the file cannot be written; nothing is written yet."""
        if not os.access(path if path.exists() else path.parent, os.W_OK):
            log(f"warning: cannot write {path}, so the runs will only be printed")
        self._path = path
        self._log = log
        self._is_new = True

    def save(self, document: dict[str, Any]) -> None:
        """Write a validation's JSON. A failure is logged, since the runs can still be printed."""
        try:
            if self._is_new:
                back_up(self._path, self._log)
            write_text(self._path, json.dumps(document, indent=2, default=str) + "\n")
        except OSError as error:
            self._log(f"warning: cannot write {self._path}: {error.strerror}")
            return
        if self._is_new:
            self._log(f"saving finished runs to {self._path}")
        self._is_new = False
