"""Compare the outputs that a notebook stores with those of a new run.

Text, tables and HTML must be equal. These parts cannot be compared:

- The pixels of a plot depend on matplotlib and the fonts, and a widget gets a random id. Each only
  has to be there.
- A cell tagged `measured` shows a real run. Its times and verdict depend on the machine, and the
  test runs a smaller scale model, so only its table's columns up to `full size` are compared. A
  machine that cannot emulate a network compares nothing of such a cell.
"""

import json
import re
from difflib import unified_diff

MEASURED_TAG = "measured"
HINT = "The stored output is stale: run `make notebooks`, and check that the prose still holds."
_SKIPPED_RUN = "Skipped the run"
_LAST_PREDICTED_HEADING = "full size"


def assert_outputs_are_current(stored_cells, fresh_cells):
    """Fail with the differences of all cells whose stored outputs are not the fresh ones."""
    has_skipped_run = any(_SKIPPED_RUN in json.dumps(cell.get("outputs")) for cell in fresh_cells)
    differences = []
    for number, (stored, fresh) in enumerate(zip(stored_cells, fresh_cells, strict=True), start=1):
        if has_skipped_run and _is_measured(stored):
            continue
        differences += unified_diff(
            _list_comparable_lines(stored),
            _list_comparable_lines(fresh),
            f"cell {number}, stored",
            f"cell {number}, now",
            n=1,
            lineterm="",
        )
    assert not differences, "\n".join([HINT, *differences])


def _is_measured(cell):
    return MEASURED_TAG in cell["metadata"].get("tags", [])


def _list_comparable_lines(cell):
    lines = []
    for output in cell.get("outputs", []):
        data = output.get("data") or {"text/plain": output["text"]}
        for media_type, content in sorted(data.items()):
            lines.append(media_type)
            if not media_type.startswith("text/"):
                continue
            if _is_measured(cell):
                lines += _list_full_size_rows(content)
            else:
                lines += re.split(r"\n|(?=<p>|<tr>)", content)
    return lines


def _list_full_size_rows(html):
    """Return the rows of a run's table, without the columns of its scale model."""
    (table,) = re.findall(r"<thead>.*?</table>", html, re.DOTALL)  # findings have no headings
    rows = [re.findall(r"<t[hd]\b[^>]*>(.*?)</t[hd]>", row) for row in table.split("<tr")[1:]]
    width = rows[0].index(_LAST_PREDICTED_HEADING) + 1
    return [" | ".join(row[:width]) for row in rows]
