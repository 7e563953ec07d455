"""The depth and width that published language models have at a given size.

Both are power laws in the parameters of the blocks, fitted to the catalogue's dense models with
gated MLPs from a billion parameters up. `tests/models/size_trend_fit.py` has the fit.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.units import Ratio

REFERENCE_SIZE = 10e9
"""The parameters in all blocks at which a `PowerLaw` has its coefficient."""


class PowerLaw(NamedTuple):
    """A dimension as a function of the parameters in all blocks."""

    coefficient: float
    exponent: float

    def at(self, block_parameters: float) -> float:
        """Return the dimension at a size."""
        return float(self.coefficient * (block_parameters / REFERENCE_SIZE) ** self.exponent)


class SizeTrend(NamedTuple):
    """How published models change with their size.

    Fields:
        min_tied_share: The LM head shares an embedding table that is more than this share of the
            model.
    """

    layers: PowerLaw
    hidden: PowerLaw
    min_tied_share: Ratio


PUBLISHED_TREND = SizeTrend(PowerLaw(40.6, 0.293), PowerLaw(4180, 0.362), 0.08)
