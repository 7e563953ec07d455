"""Check that the software of a one-rank job is installed, without importing any of it."""

from __future__ import annotations

import os
import re
import shutil
import sys
import tomllib
from collections.abc import Callable, Iterable
from importlib import metadata
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.private_api import parse_release
from rehearsal.simulator.interop.exporting.requirements import Requirement


def check_requirements(requirements: Iterable[Requirement]) -> None:
    """Raise one `UnrunnableError` that names all unmet requirements, with their remedies."""
    unmet = dict.fromkeys(
        f"  {requirement['name']}: {requirement['remedy']}"
        for requirement in requirements
        if not any(map(_holds, requirement["any_of"]))
    )
    if unmet:
        problem = f"the job needs software that {sys.executable} lacks, or has in another version:"
        raise UnrunnableError("\n".join([problem, *unmet]))


def _holds(condition: str) -> bool:
    kind, *arguments = condition.split()
    return _CONDITIONS[kind](*arguments)


def _has_module(name: str, text: str = "") -> bool:
    # With a dotted name, `find_spec` would import the parents.
    package, *parts = name.split(".")
    spec = find_spec(package)
    for part in parts:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    if spec is None or spec.origin is None:  # any folder of that name has a spec without origin
        return False
    return not text or text.encode() in Path(spec.origin).read_bytes()


def _has_release(package: str, minimum: str = "") -> bool:
    try:
        return parse_release(metadata.version(package)) >= parse_release(minimum)
    except metadata.PackageNotFoundError:
        return False


def _is_of_series(package: str, prefix: str) -> bool:
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        return True
    return re.match(rf"{re.escape(prefix)}(?!\d)", version) is not None


def _has_program(*names: str) -> bool:
    commands = (os.path.expandvars(name).partition(" ")[0] for name in names)  # CXX="ccache g++"
    return any(map(shutil.which, commands))


def _has_required_python(pyproject: str) -> bool:
    try:
        required = tomllib.loads(Path(pyproject).read_text("utf-8"))["project"]["requires-python"]
    except (OSError, ValueError, KeyError):
        return True
    return sys.version_info[:2] >= parse_release(required.partition(">=")[2])


_CONDITIONS: dict[str, Callable[..., bool]] = {
    "module": _has_module,
    "release": _has_release,
    "series": _is_of_series,
    "program": _has_program,
    "file": os.path.isfile,
    "python": _has_required_python,
}
