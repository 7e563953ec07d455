"""What a person reads of a search that was run, beside its prediction."""

from __future__ import annotations

from rehearsal.calibration.similarity_search.running import MeasuredSearch
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.topologies.units import format_quantity


def search_text(measured: MeasuredSearch) -> str:
    """Predicted and measured time of a query, and what this machine looks up."""
    predicted = measured.predicted.query_time_s
    error = predicted / measured.query_time_s - 1
    rows = [
        ("", "predicted", "measured", "error"),
        (
            "time per query",
            format_quantity(predicted, "s"),
            format_quantity(measured.query_time_s, "s"),
            f"{error:+.1%}",
        ),
    ]
    rate = format_quantity(measured.scan_rate, "B/s")
    return "\n".join(
        [
            *aligned(rows, num_left=1),
            "",
            (
                f"each query scanned {measured.codes:,.0f} codes, "
                f"{measured.imbalance:.2f} times as many as with evenly filled cells"
            ),
            (
                f"measured scan rate: {rate}; set similarity_search.scan_rate to it to"
                " model this machine"
            ),
        ]
    )
