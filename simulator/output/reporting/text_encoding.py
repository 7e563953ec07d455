"""ASCII fallbacks for limited terminals, and CSV that is safe in spreadsheets."""

from __future__ import annotations

import codecs
import csv
import io
from collections.abc import Mapping, Sequence

_ASCII_FALLBACKS = {
    **dict.fromkeys("█▉▊▋▌▍▎▏", "#"),
    **dict.fromkeys("–—−", "-"),
    **dict.fromkeys("“”", '"'),
    **dict.fromkeys("‘’", "'"),
    "…": "...",
    "→": "->",
    "×": "x",
    "µ": "u",
    "μ": "u",
    "≤": "<=",
    "≥": ">=",
}
_FORMULA_PREFIXES = ("=", "+", "-", "@", "\t", "\r")


def register_ascii_fallback() -> str:
    """Register a codec error handler that substitutes ASCII, and return its name."""
    # Without it, a terminal that is not UTF-8 would raise on the bars and dashes of a report.
    codecs.register_error("plain", _replace_with_ascii)
    return "plain"


def _replace_with_ascii(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    characters = error.object[error.start : error.end]
    return "".join(_ASCII_FALLBACKS.get(char, "?") for char in characters), error.end


def format_csv(rows: Sequence[Mapping[str, object]]) -> str:
    """Format rows as CSV with a header line; empty if there are no rows.

    Text that starts like a formula is prefixed with a quote, to prevent CSV injection.
    """
    buffer = io.StringIO()
    if rows:
        writer = csv.DictWriter(buffer, rows[0], lineterminator="\n")
        writer.writeheader()
        for row in rows:
            writer.writerow({name: _escape_formula(value) for name, value in row.items()})
    return buffer.getvalue()


def _escape_formula(value: object) -> object:
    is_formula = isinstance(value, str) and value.startswith(_FORMULA_PREFIXES)
    return f"'{value}" if is_formula else value
