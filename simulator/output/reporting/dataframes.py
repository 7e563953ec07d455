"""Convert result rows to a pandas DataFrame."""

from __future__ import annotations

from abc import abstractmethod
from importlib import import_module
from typing import Any

from rehearsal.simulator.errors import MissingOptional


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
    """Base class of results that can be converted to a pandas DataFrame."""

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
        return to_data_frame(self.rows)
