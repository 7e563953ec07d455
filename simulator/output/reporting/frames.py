"""Rows as a pandas DataFrame, where pandas is installed."""

from __future__ import annotations

from abc import abstractmethod
from importlib import import_module
from typing import Any

from rehearsal.simulator.errors import MissingOptional


def data_frame(rows: list[dict[str, Any]]) -> Any:
    """Flat rows as a DataFrame.

    Raises:
        MissingOptional: pandas is not installed.
    """
    try:
        pandas = import_module("pandas")
    except ImportError:
        raise MissingOptional("pandas", "pip install pandas") from None
    return pandas.DataFrame(rows)


class Tabular:
    """An answer that is a table."""

    __slots__ = ()

    @property
    @abstractmethod
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per row, in SI base units."""

    def to_pandas(self) -> Any:
        """Return `rows` as a pandas DataFrame.

        Raises:
            MissingOptional: pandas is not installed.
        """
        return data_frame(self.rows)
