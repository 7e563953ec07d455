"""Text report of a measured similarity search."""

from __future__ import annotations

from rehearsal.calibration.similarity_search.faiss_runner import MeasuredSearch
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.units import format_quantity


def format_search_report(measured: MeasuredSearch) -> str:
    """Format the predicted and measured query times, and the measured scan rate."""
    predicted = measured.predicted.query_time_s
    error = predicted / measured.query_time_s - 1
    table_rows = [
        ("", "predicted", "measured", "error"),
        (
            "time per query",
            format_quantity(predicted, "s"),
            format_quantity(measured.query_time_s, "s"),
            "-" if measured.other_hardware else f"{error:+.1%}",
        ),
    ]
    rate = format_quantity(measured.scan_rate, "B/s")
    return "\n".join(
        [
            *align_columns(table_rows, num_left=1),
            "",
            (
                f"each query scanned {measured.codes_per_query:,.0f} codes, "
                f"{measured.imbalance:.2f} times as many as with evenly filled cells"
            ),
            (
                f"measured scan rate: {rate}; set similarity_search.scan_rate to it to"
                " model this machine"
            ),
        ]
    )
