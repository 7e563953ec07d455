"""Parse how a score file groups its rows, and the limits that it sets on their errors.

group_by = ["cluster.device"]             # statistics and bounds for each value of these keys
[bounds]                                  # absolute errors as fractions, fitted rows included
median = 0.1                              # also mape, p90, worst
[bounds.rows]
"small GEMM" = 0.6                        # a known miss, which the other bounds then ignore
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.calibration.score_files.number_parsing import parse_positive
from rehearsal.calibration.score_files.parse_context import ParseContext
from rehearsal.calibration.score_files.records import BOUNDED_STATISTICS, ErrorBounds, ScoreRow
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.planning.text.suggestions import format_choices
from rehearsal.simulator.planning.text.toml_positions import KeyPath


def parse_group_keys(context: ParseContext) -> tuple[str, ...]:
    """Parse `group_by`: one plan key, or a list of them."""
    value = context.mapping.get("group_by", [])
    keys = [value] if isinstance(value, str) else value
    if not isinstance(keys, list) or not all(isinstance(key, str) for key in keys):
        context.add_issue(("group_by",), f"must be a list of plan keys, got {format_value(value)}")
        return ()
    return tuple(context.check_plan_key(key, ("group_by",)) for key in keys)


def parse_bounds(context: ParseContext, rows: Sequence[ScoreRow]) -> ErrorBounds:
    """Parse the `[bounds]` table."""
    table = context.get_table(("bounds",))
    context.check_keys(table, (*BOUNDED_STATISTICS, "rows"), ("bounds",))
    row_table = context.get_table(("bounds", "rows")) if "rows" in table else {}
    row_ids = [row.id for row in rows]
    for row_id in row_table:
        if rows and row_id not in row_ids:
            message = f"{format_value(row_id)} is not a row id"
            context.add_issue(("bounds", "rows", row_id), message, format_choices(row_id, row_ids))
    return ErrorBounds(
        statistics={
            name: _parse_limit(context, table[name], ("bounds", name))
            for name in BOUNDED_STATISTICS
            if name in table
        },
        rows={
            row_id: _parse_limit(context, value, ("bounds", "rows", row_id))
            for row_id, value in row_table.items()
        },
    )


def _parse_limit(context: ParseContext, value: object, path: KeyPath) -> float:
    try:
        return parse_positive(value, "1")
    except ValueError as error:
        context.add_issue(path, str(error), "write a fraction, such as 0.1")
        return 0.0
