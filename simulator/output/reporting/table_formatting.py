"""Format numbers, and lay out tables as aligned text."""

from __future__ import annotations

from collections.abc import Sequence
from math import floor, log10

from rehearsal.units import PerSecond, Ratio, Seconds, format_quantity


def align_columns(rows: Sequence[Sequence[str]], *, num_left: int) -> list[str]:
    """Return one line per row, with two spaces between columns.

    The first `num_left` columns are left-aligned, and the rest are right-aligned.

    >>> align_columns([("name", "rows"), ("a", "12")], num_left=1)
    ['name  rows', 'a       12']
    """
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(
            cell.ljust(width) if index < num_left else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]


def format_seconds(time: Seconds) -> str:
    """Format a time with a suitable unit."""
    return format_quantity(time, "s")


def format_mfu(mfu: Ratio) -> str:
    """Format an MFU in percent, with at least two significant digits.

    >>> format_mfu(0.4972), format_mfu(0.00042)
    ('49.7%', '0.042%')
    """
    if not 0 < mfu < 0.01:
        return f"{mfu:.1%}"
    decimals = 1 - floor(log10(100 * mfu))
    return f"{mfu:.{decimals}%}"


def format_rate(value: PerSecond) -> str:
    """Format a throughput without its unit.

    >>> format_rate(28.907), format_rate(59203.4)
    ('28.91', '59,203')
    """
    return f"{value:,.0f}" if value >= 1000 else f"{value:.4g}"
