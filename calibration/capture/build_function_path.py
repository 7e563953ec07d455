"""Parse the `FILE.py:FUNCTION` argument that names a `build` function."""

from __future__ import annotations

from pathlib import Path


def split_build_function_path(target: str) -> tuple[Path, str]:
    """Split `FILE.py:FUNCTION` into the file and the function name, by default `build`."""
    file, _, name = target.rpartition(":") if ".py:" in target else (target, "", "")
    return Path(file), name or "build"
