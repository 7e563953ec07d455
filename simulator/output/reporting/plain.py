"""Text that others write, and text for those who cannot show all of ours."""

from __future__ import annotations

import codecs
import csv
import io
from collections.abc import Mapping, Sequence

_PLAIN = {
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
_FORMULA = ("=", "+", "-", "@", "\t", "\r")


def write_plainly() -> str:
    """Name of what writes our signs as plain ones, where a terminal lacks them."""
    codecs.register_error("plain", _plain)
    return "plain"


def _plain(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    signs = error.object[error.start : error.end]
    return "".join(_PLAIN.get(sign, "?") for sign in signs), error.end


def csv_text(rows: Sequence[Mapping[str, object]]) -> str:
    """Rows under their names, empty where there are none.

    A spreadsheet would compute text that begins like a formula, so it gets a quote.
    """
    out = io.StringIO()
    if rows:
        writer = csv.DictWriter(out, rows[0], lineterminator="\n")
        writer.writeheader()
        for row in rows:
            writer.writerow({name: _cell(value) for name, value in row.items()})
    return out.getvalue()


def _cell(value: object) -> object:
    is_formula = isinstance(value, str) and value.startswith(_FORMULA)
    return f"'{value}" if is_formula else value
