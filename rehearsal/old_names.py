"""Keeps the import names of earlier releases working.

Programs say `from simulator import Plan`, `python -m calibration.fitting.links` or
`from rehearsal.simulator.plan import Plan`. Each such name imports the current module
(`moved.py`), so an object is the same under both names. A wheel installs `simulator`
and `calibration` as one file each, which yields to a user's module of that name.
"""

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module, util
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import CodeType, ModuleType
from typing import cast

from typing_extensions import override

from rehearsal.moved import MOVED, current_name


def stand_in(name: str) -> None:
    """Let today's modules answer for `simulator` or `calibration`, and all below it.

    Only where nothing else does: a user's own folder of that name, which Python finds
    last where it has no `__init__.py`, is loaded instead.
    """
    if users := _found_elsewhere(name):
        module = sys.modules[name] = util.module_from_spec(users)
        if users.loader:
            users.loader.exec_module(module)
        return
    if name == "simulator":
        public = import_module("rehearsal")
        vars(sys.modules[name]).update(
            __all__=public.__all__,
            __getattr__=partial(getattr, public),
            __dir__=partial(dir, public),
        )
    else:
        sys.modules[name] = import_module(MOVED[name])
    redirect_below(name)


def redirect_below(package: str) -> None:
    """Make the released names of a package's modules import the current modules."""
    sys.meta_path.insert(0, _OldNames(package))


def _found_elsewhere(name: str) -> ModuleSpec | None:
    """Find a module by its name on all paths where it is not one of our files."""
    return PathFinder.find_spec(name, [path for path in sys.path if not _is_ours(Path(path, name))])


def _is_ours(folder: Path) -> bool:
    """Whether a folder is an old name: its file says so, as this one reads it."""
    file = folder / "__init__.py"
    return file.is_file() and __name__ in file.read_text("utf-8", errors="replace")


class _OldNames(MetaPathFinder, InspectLoader):
    """Finds what is below an old name, and gives the very module of today."""

    def __init__(self, name: str) -> None:
        self._start = f"{name}."

    @override
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        found = self._found(fullname) if fullname.startswith(self._start) else None
        if found is None:
            return None
        is_package = found.submodule_search_locations is not None
        return ModuleSpec(fullname, self, origin=found.origin, is_package=is_package)

    @override
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(cast("str", current_name(spec.name)))
        spec.loader_state = module.__spec__
        return module

    @override
    def exec_module(self, module: ModuleType) -> None:
        """Leave the module as it is: it has run. Only its own spec is put back."""
        module.__spec__ = cast("ModuleSpec", module.__spec__).loader_state

    @override
    def get_code(self, fullname: str) -> CodeType | None:
        """Code that `python -m` runs."""
        found = self._found(fullname)
        return cast("InspectLoader", found.loader).get_code(found.name) if found else None

    @override
    def get_source(self, fullname: str) -> str | None:
        found = self._found(fullname)
        return cast("InspectLoader", found.loader).get_source(found.name) if found else None

    @staticmethod
    def _found(name: str) -> ModuleSpec | None:
        current = current_name(name)
        return util.find_spec(current) if current else None
