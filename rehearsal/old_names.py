"""Keep the import names of earlier releases working.

An old name such as `simulator` or `rehearsal.simulator.plan` imports the current module (see
`moved.py`), so objects are identical under both names. A wheel installs `simulator` and
`calibration` as one-file shims; a user's own module of that name takes precedence.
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
    """Alias the legacy package `simulator` or `calibration` to the current one.

    If the user has a package of that name, it is loaded instead. Python would not find it by itself
    if it has no `__init__.py`.
    """
    if user_spec := _find_user_module(name):
        module = sys.modules[name] = util.module_from_spec(user_spec)
        if user_spec.loader:
            user_spec.loader.exec_module(module)
        return
    if name == "simulator":
        public_api = import_module("rehearsal")
        vars(sys.modules[name]).update(
            __all__=public_api.__all__,
            __getattr__=partial(getattr, public_api),
            __dir__=partial(dir, public_api),
        )
    else:
        sys.modules[name] = import_module(MOVED[name])
    redirect_submodules(name)


def redirect_submodules(package: str) -> None:
    """Install an import hook that maps a package's legacy submodule names to current ones."""
    sys.meta_path.insert(0, _LegacyNameFinder(package))


def _find_user_module(name: str) -> ModuleSpec | None:
    """Find a module of this name on `sys.path`, ignoring Rehearsal's own shims."""
    return PathFinder.find_spec(
        name, [path for path in sys.path if not _is_legacy_shim(Path(path, name))]
    )


def _is_legacy_shim(folder: Path) -> bool:
    """Whether a directory is one of Rehearsal's shims, which import this module."""
    file = folder / "__init__.py"
    return file.is_file() and __name__ in file.read_text("utf-8", errors="replace")


class _LegacyNameFinder(MetaPathFinder, InspectLoader):
    """An import hook that resolves legacy submodule names to the current modules."""

    def __init__(self, name: str) -> None:
        self._prefix = f"{name}."

    @override
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = self._find_current_spec(fullname) if fullname.startswith(self._prefix) else None
        if spec is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(fullname, self, origin=spec.origin, is_package=is_package)

    @override
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(cast("str", current_name(spec.name)))
        # The import system overwrites `__spec__`, so save it for `exec_module` to restore.
        spec.loader_state = module.__spec__
        return module

    @override
    def exec_module(self, module: ModuleType) -> None:
        """Restore the original spec; the module itself has already been executed."""
        module.__spec__ = cast("ModuleSpec", module.__spec__).loader_state

    @override
    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code that `python -m` runs."""
        spec = self._find_current_spec(fullname)
        return cast("InspectLoader", spec.loader).get_code(spec.name) if spec else None

    @override
    def get_source(self, fullname: str) -> str | None:
        spec = self._find_current_spec(fullname)
        return cast("InspectLoader", spec.loader).get_source(spec.name) if spec else None

    @staticmethod
    def _find_current_spec(name: str) -> ModuleSpec | None:
        current = current_name(name)
        return util.find_spec(current) if current else None
