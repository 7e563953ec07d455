"""Convert result rows to a pandas DataFrame."""

from __future__ import annotations

from abc import abstractmethod
from importlib import import_module
from typing import Any

from rehearsal.simulator.errors import MissingOptional
from rehearsal.simulator.key_aliases import WrittenKey
from rehearsal.simulator.output.reporting.text_encoding import format_csv


def to_data_frame(rows: list[dict[str, Any]]) -> Any:
    """Return a pandas DataFrame with one row per dictionary.

    Raises:
        MissingOptional: pandas is not installed.
    """
    try:
        pandas = import_module("pandas")
    except ImportError:
        raise MissingOptional("pandas", "pip install pandas") from None
    return pandas.DataFrame(rows)


class Tabular:
    """Base class of results that can be converted to CSV or a pandas DataFrame."""

    __slots__ = ()

    @property
    @abstractmethod
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per row, in SI base units."""

    def to_csv(self) -> str:
        """Return `rows` as CSV with a header line."""
        return format_csv(self.rows)

    def to_pandas(self) -> Any:
        """Return `rows` as a pandas DataFrame; a swept key also has a column as you spelled it.

        Raises:
            MissingOptional: pandas is not installed.
        """
        return to_data_frame([*map(_with_written_keys, self.rows)])


def _with_written_keys(row: dict[str, Any]) -> dict[str, Any]:
    written = {key.spelling: value for key, value in row.items() if isinstance(key, WrittenKey)}
    return written | {str(key): value for key, value in row.items()}
