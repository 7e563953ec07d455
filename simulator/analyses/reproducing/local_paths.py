"""Keep the folders of the user's machine out of a page that goes to other people."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from html import escape
from pathlib import Path


class LocalFolders:
    """The working directory, and the folder of each input that lies outside it.

    Args:
        files: Absolute paths. A file below the folder of an earlier one keeps its place there.
    """

    def __init__(self, files: Iterable[Path]) -> None:
        folders: list[Path] = []
        for folder in (Path.cwd(), *(file.parent for file in files)):
            is_root = folder == folder.parent  # its name is part of every path
            if not (is_root or any(_is_below(folder, other) for other in folders)):
                folders.append(folder)
        prefixes = {f"{folder}{os.sep}" for folder in folders}
        # HTML escapes quotes in text, and SVG does not.
        spellings = {escape(each, quote) for each in prefixes for quote in (True, False)}
        longest_first = sorted(prefixes | spellings, key=len, reverse=True)
        alternatives = "|".join(map(re.escape, longest_first)) or "(?!)"
        self._pattern = re.compile(rf"(?<![\w.</])(?:{alternatives})")

    def hide(self, text: str | Path) -> str:
        """Make the paths in a text or in HTML relative to these folders."""
        return self._pattern.sub("", str(text))


def _is_below(folder: Path, other: Path) -> bool:
    return folder.is_relative_to(other) and ".." not in folder.relative_to(other).parts
