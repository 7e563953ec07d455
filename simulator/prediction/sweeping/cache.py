"""An on-disk cache of sweep results, so that an interrupted sweep can resume.

It also keeps the fits that `outdated_fit.py` makes in memory.

There is one file per plan and code version. Each result is appended as one JSON line, and truncated
lines are skipped. Files from other code versions are deleted.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import sys
import time
from collections.abc import Iterator
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from rehearsal.simulator.version import VERSION
from rehearsal.units import Seconds

FORMAT_VERSION = 1
UNSAVED_PREFIX = "unsaved "
"""Starts the key of a plan or result with a function, whose imports can change unseen."""
_MIN_SWEEP_TIME: Seconds = 1.0  # faster sweeps write no file
_HASHED_PACKAGES = ("parsing", "models", "topologies", "simulator")

is_ignored = ContextVar("is_ignored", default=False)
"""Whether a command has `--fresh`, for what is cached while its plan is still being loaded."""

SharedResults = dict[str, dict[str, Any]]
"""The contents of several caches by plan, which a worker process can return."""


class SweepCache:
    """An on-disk cache of the predictions in sweeps of one plan.

    Args:
        plan_key: Identifies the plan that the results belong to.
        is_fresh: Whether to ignore the results of earlier sweeps.
        shared: Holds the results too. Those in it count even if `is_fresh`.
    """

    def __init__(
        self, plan_key: str, *, is_fresh: bool = False, shared: SharedResults | None = None
    ) -> None:
        self._directory = user_cache_dir() / f"points-{FORMAT_VERSION}"
        self._plan_hash = hashlib.sha256(plan_key.encode()).hexdigest()[:32]
        self._start_time = time.monotonic()
        self._pending_lines: list[str] = []
        self._results = {} if is_fresh else dict(self._read_entries())
        self._is_writable = not plan_key.startswith(UNSAVED_PREFIX)
        if shared is not None and self._is_writable:
            self._results |= shared.get(self._plan_hash, {})
            shared[self._plan_hash] = self._results

    @property
    def is_empty(self) -> bool:
        """Whether the plan has no cached result."""
        return not self._results

    def get(self, key: str) -> Any:
        """Return the cached result for `key`, or None."""
        return self._results.get(key)

    def put(self, key: str, result: Any) -> None:
        """Keep a JSON-serializable result, and write to disk if the sweep has run over 1 s."""
        self._results[key] = result
        if key.startswith(UNSAVED_PREFIX):
            return
        self._pending_lines.append(json.dumps([key, result]))
        if time.monotonic() - self._start_time > _MIN_SWEEP_TIME:
            self.flush()

    def _files_of_all_versions(self) -> Iterator[Path]:
        return self._directory.glob(f"{self._plan_hash}-*.jsonl")

    def _path(self) -> Path:
        return self._directory / f"{self._plan_hash}-{code_version()}.jsonl"

    def _read_entries(self) -> Iterator[tuple[str, Any]]:
        if not any(self._files_of_all_versions()):
            return
        try:
            lines = self._path().read_text(encoding="utf-8").splitlines()
        except OSError:  # only other code versions have files
            return
        for line in lines:
            try:
                key, result = json.loads(line)
            except ValueError:
                continue  # truncated when a sweep was killed
            yield key, result

    def flush(self) -> None:
        """Append all pending lines in one write, so that sweeps can share a file."""
        if not self._is_writable:
            return
        # The newline comes first, so that a truncated line cannot corrupt the next.
        text = "".join(f"\n{line}" for line in self._pending_lines)
        path = self._path()
        try:
            if not path.exists():
                self._directory.mkdir(parents=True, exist_ok=True)
                for stale_file in self._files_of_all_versions():
                    stale_file.unlink(missing_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(text)
        except OSError:  # full, or read-only: the sweep itself needs no file
            self._is_writable = False
        self._pending_lines.clear()


def user_cache_dir() -> Path:
    """Return this program's directory in the platform's user cache."""
    from platformdirs import user_cache_path  # noqa: PLC0415 - a plain prediction has no cache

    return user_cache_path("rehearsal", appauthor=False, opinion=False)


@cache
def code_version() -> str:
    """Return a hash of the code, hardware data, calibration profiles and Python version."""
    digest = hashlib.sha256(f"{VERSION} {sys.version_info[:2]}".encode())
    units_file = inspect.getfile(import_module("rehearsal.units"))
    digest.update(Path(units_file).read_bytes())
    for package in _HASHED_PACKAGES:
        (root,) = import_module(f"rehearsal.{package}").__path__
        for directory, subdirectories, file_names in os.walk(root):
            # Sorting in place makes `os.walk`, and so the hash, deterministic.
            subdirectories.sort()
            for file_name in sorted(file_names):
                if not file_name.endswith(".pyc"):
                    path = f"{directory}{os.sep}{file_name}"  # a Path costs as much as the read
                    digest.update(f"{path.removeprefix(root)}\n".encode())
                    with open(path, "rb", buffering=0) as file:  # noqa: PTH123
                        digest.update(file.read())
    return digest.hexdigest()[:16]
