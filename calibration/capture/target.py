"""Parse the `FILE.py:FUNCTION` argument that names a `build` function."""

from __future__ import annotations

from pathlib import Path


def split_target(target: str) -> tuple[Path, str]:
    """Return the file and the function name, which defaults to `build`."""
    file, _, name = target.rpartition(":") if ".py:" in target else (target, "", "")
    return Path(file), name or "build"
