"""Results of a sweep on disk, so that one that was killed goes on where it was.

One file a plan and version of the code, a line a result, each written as it comes. A
line that was cut off is passed over. What other versions of the code left is deleted.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.simulator.version import VERSION
from rehearsal.topologies.units import Seconds

FORMAT = 1  # of the files
_PATIENCE: Seconds = 1.0  # what is done sooner is not worth a file
_PACKAGES = Path(__file__).parents[3]
_CODE = ("simulator", "models", "topologies")


class Kept:
    """Results by name, those of earlier sweeps among them.

    Args:
        plan: what sets its results apart from those of others.
        is_fresh: whether to pass over what earlier sweeps found.
    """

    def __init__(self, plan: str, *, is_fresh: bool = False) -> None:
        self._folder = cache_folder() / f"points-{FORMAT}"
        self._plan = hashlib.sha256(plan.encode()).hexdigest()[:32]
        self._began = time.monotonic()
        self._waiting: list[str] = []
        self._known = {} if is_fresh else dict(self._read())
        self._is_open = True

    def get(self, name: str) -> Any:
        """What is known under a name; None if nothing is."""
        return self._known.get(name)

    def put(self, name: str, result: Any) -> None:
        """Keep a result, plain data, as soon as the sweep is worth a file."""
        self._waiting.append(json.dumps([name, result]))
        if self._is_open and time.monotonic() - self._began > _PATIENCE:
            self._write()

    def _files(self) -> Iterator[Path]:
        return self._folder.glob(f"{self._plan}-*.jsonl")

    def _file(self) -> Path:
        return self._folder / f"{self._plan}-{code_version()}.jsonl"

    def _read(self) -> Iterator[tuple[str, Any]]:
        if not any(self._files()):
            return
        try:
            lines = self._file().read_text(encoding="utf-8").splitlines()
        except OSError:  # of another version only
            return
        for line in lines:
            try:
                name, result = json.loads(line)
            except ValueError:
                continue  # the last one before a sweep was killed
            yield name, result

    def _write(self) -> None:
        """Append all that waits in one piece, so that sweeps can share a file."""
        text = "".join(f"\n{line}" for line in self._waiting)
        path = self._file()
        try:
            if not path.exists():
                self._folder.mkdir(parents=True, exist_ok=True)
                for old in self._files():
                    old.unlink(missing_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(text)
        except OSError:  # full, or read-only: the sweep itself needs no file
            self._is_open = False
        self._waiting.clear()


def cache_folder() -> Path:
    """Where the system wants programs to keep what they can make again."""
    home = Path.home()
    usual = {
        "darwin": home / "Library" / "Caches",
        "win32": Path(os.environ.get("LOCALAPPDATA", home / "AppData" / "Local")),
    }
    given = os.environ.get("XDG_CACHE_HOME")
    folder = Path(given) if given else usual.get(sys.platform, home / ".cache")
    return folder / "rehearsal"


@cache
def code_version() -> str:
    """Hash of all that predictions depend on: code, data sheets, profiles, Python."""
    digest = hashlib.sha256(f"{VERSION} {sys.version_info[:2]}".encode())
    root = f"{_PACKAGES}{os.sep}"
    for package in _CODE:
        for folder, folders, names in os.walk(f"{root}{package}"):
            folders.sort()
            for name in sorted(names):
                if not name.endswith(".pyc"):
                    path = f"{folder}{os.sep}{name}"  # a Path takes as long as its file
                    digest.update(f"{path.removeprefix(root)}\n".encode())
                    with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - same
                        digest.update(file.read())
    return digest.hexdigest()[:16]
