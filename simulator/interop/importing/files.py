"""The files of one job: those that the user passed, and those that they name."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.kinds import Document, Kind, load, parsed, refused
from rehearsal.simulator.interop.importing.shell.expansion import known_part, readable

CONFIG_SUFFIXES = (".json", ".yaml", ".yml", ".toml")
_PARENTS = 5  # configs name files relative to the root of their repository


class Files:
    """At most one file of each kind, and any number of scripts.

    Args:
        paths: the files that the user passed; the first script is the one that starts.

    Raises:
        PlanError: a file cannot be read, or two have the same kind.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        self._given = [load(path) for path in dict.fromkeys(paths)]
        self._by_kind: dict[Kind, Document] = {}
        for document in self._given:
            first = self._by_kind.setdefault(document.kind, document)
            if first is not document and document.kind != "script":
                problem = f"has the same format as {first.path.name}"
                raise refused(document.path, problem, "import one job at a time")

    def __iter__(self) -> Iterator[Document]:
        """The files so far."""
        return iter(self._by_kind.values())

    def get(self, kind: Kind) -> Document | None:
        """The file of a kind, if the job has one."""
        return self._by_kind.get(kind)

    def add(self, name: str, kind: Kind | None = None) -> Document | None:
        """Read a config that another file names, unless the user passed such a file.

        Args:
            name: its path, or its text if that is JSON.
            kind: its format, if the option that names it implies one.

        Returns:
            The job's file of that kind; None if it was not found.
        """
        if kind in self._by_kind:
            return self._by_kind[kind]
        if name.lstrip().startswith("{"):
            document = parsed(readable(name), Path(f"the inline {kind} config"), kind)
        elif (path := self.find(name)) and os.path.isfile(path):  # noqa: PTH113
            document = load(path, kind)
        else:
            return None
        return self._by_kind.setdefault(document.kind, document)

    def find(self, name: str) -> Path | None:
        """The file or folder that a config names, searched from the given files."""
        relative = known_part(name).lstrip("/") if name[:1] != "/" else name
        base = Path(relative).name
        paths = [each.path for each in self._given if each.path.name == base]
        for document in self._given:
            folders = document.path.absolute().parents[:_PARENTS]
            paths += [folder / relative for folder in folders]
            paths.append(folders[0] / base)
        paths.append(Path(relative))
        # Unlike Path.exists, this accepts names that are too long to be paths.
        found = (path for path in paths if base and os.path.exists(path))  # noqa: PTH110
        return next(found, None)

    def script(self, name: str) -> str | None:
        """The text of a script that another one sources or starts."""
        path = self.find(name) if name[:1] != "/" else None
        if path is None or not os.path.isfile(path):  # noqa: PTH113
            return None
        try:
            return load(path).text
        except PlanError:
            return None
