"""Compiles the loops of both engines and of the network, where a build asks for it.

    HATCH_BUILD_HOOKS_ENABLE=1 pip install .

mypyc makes C of the modules below, in a folder of its own, so that a checkout stays as
it is. The wheel has both forms of them, and Python imports the compiled one.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.config import BuilderConfig
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

COMPILED = (
    "simulator/engines/event.py",
    "simulator/engines/longest_path.py",
    "simulator/engines/stretch.py",
    "simulator/engines/network/few_flows.py",
    "simulator/engines/network/fluid.py",
    "simulator/engines/network/local_rates.py",
    "simulator/engines/network/one_by_one.py",
)
READ = (  # for the types in them; what else is imported can be anything
    "records.py",
    "topologies/units.py",
    "topologies/graphs/arrays.py",
    "simulator/engines/*.py",
    "simulator/engines/network/*.py",
)
NOT_COMPILED = (
    "Compiling failed, as said above; it takes a C compiler and Python's headers. "
    "Without HATCH_BUILD_HOOKS_ENABLE, all is installed as Python."
)


class CompiledForm(BuildHookInterface[BuilderConfig]):
    """Adds compiled modules to a wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, but not what an editable install goes on changing."""
        if version == "editable":
            self.app.display_warning("not compiled: the install is editable")
            return
        self.folder = TemporaryDirectory()
        folder = Path(self.folder.name)
        for path in compile_modules(Path(self.root), folder, COMPILED):
            build_data["force_include"][str(folder / path)] = path.as_posix()
        build_data |= {"infer_tag": True, "pure_python": False}

    def finalize(self, version: str, *_: object) -> None:
        """Delete what the wheel now has."""
        if version != "editable":
            self.folder.cleanup()


def compile_modules(
    root: Path, folder: Path, modules: Sequence[str], optimize: int = 3
) -> list[Path]:
    """Compile modules of the package at a root; return the files made, in `folder`."""
    package = folder / "rehearsal"
    for pattern in READ:
        for source in (root / "rehearsal").glob(pattern):
            copy = package / source.relative_to(root / "rehearsal")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
    for path in (package, *package.rglob("*/")):
        (path / "__init__.py").touch()
    command = [sys.executable, "-m", "mypyc"]
    command += ["--follow-imports=silent", "--ignore-missing-imports"]
    command += [f"rehearsal/{module}" for module in modules]
    levels = {"MYPYC_OPT_LEVEL": str(optimize), "MYPYC_DEBUG_LEVEL": "0"}
    done = subprocess.run(  # noqa: S603 - our own words
        command, cwd=folder, env=os.environ | levels, check=False
    )
    if done.returncode:
        raise SystemExit(NOT_COMPILED)
    shutil.rmtree(folder / "build")
    made = [path for path in folder.rglob("*") if path.suffix in {".so", ".pyd"}]
    return [path.relative_to(folder) for path in made]
