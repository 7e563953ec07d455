"""The files of one job: those that the user passed, and those that they refer to."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.file_formats import (
    FileKind,
    InputFile,
    file_error,
    load_input_file,
    parse_input_file,
)
from rehearsal.simulator.interop.importing.shell.expansion import display_text, strip_unknown

CONFIG_SUFFIXES = (".json", ".yaml", ".yml", ".toml")
_MAX_PARENT_DIRS = 5  # configs name files relative to the root of their repository


class JobFiles:
    """The files of a job: at most one of each kind, and any number of scripts.

    Args:
        paths: The files that the user passed; the first script is the entry point.

    Raises:
        PlanError: If a file cannot be read, or two have the same kind.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        self._user_files = [load_input_file(path) for path in dict.fromkeys(paths)]
        self._by_kind: dict[FileKind, InputFile] = {}
        for input_file in self._user_files:
            first = self._by_kind.setdefault(input_file.kind, input_file)
            if first is not input_file and input_file.kind != "script":
                problem = f"has the same format as {first.path.name}"
                raise file_error(input_file.path, problem, "import one job at a time")

    def __iter__(self) -> Iterator[InputFile]:
        """Iterate over the files loaded so far."""
        return iter(self._by_kind.values())

    def get(self, kind: FileKind) -> InputFile | None:
        """Return the job's file of a kind, if it has one."""
        return self._by_kind.get(kind)

    def add(self, name: str, kind: FileKind | None = None) -> InputFile | None:
        """Load a config that another file names, unless the job has its kind.

        Args:
            name: The config's path, or its text if it is inline JSON.
            kind: Its format, if the option that names it implies one.

        Returns:
            The job's file of that kind, or None if it was not found.
        """
        if kind in self._by_kind:
            return self._by_kind[kind]
        if name.lstrip().startswith("{"):
            input_file = parse_input_file(
                display_text(name), Path(f"the inline {kind} config"), kind
            )
        elif (path := self.find(name)) and os.path.isfile(path):  # noqa: PTH113
            input_file = load_input_file(path, kind)
        else:
            return None
        return self._by_kind.setdefault(input_file.kind, input_file)

    def find(self, name: str) -> Path | None:
        """Find a file or folder that a config names, starting from the user's files."""
        relative = strip_unknown(name).lstrip("/") if name[:1] != "/" else name
        base_name = Path(relative).name
        candidates = [
            user_file.path for user_file in self._user_files if user_file.path.name == base_name
        ]
        for input_file in self._user_files:
            folders = input_file.path.absolute().parents[:_MAX_PARENT_DIRS]
            candidates += [folder / relative for folder in folders]
            candidates.append(folders[0] / base_name)
        candidates.append(Path(relative))
        # Unlike Path.exists, this accepts names that are too long to be paths.
        existing = (path for path in candidates if base_name and os.path.exists(path))  # noqa: PTH110
        return next(existing, None)

    def read_sourced_script(self, name: str) -> str | None:
        """Return the text of a script that another one sources or starts, if found."""
        path = self.find(name) if name[:1] != "/" else None
        if path is None or not os.path.isfile(path):  # noqa: PTH113
            return None
        try:
            return load_input_file(path).text
        except PlanError:
            return None
