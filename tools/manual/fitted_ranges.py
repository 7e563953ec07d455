"""Write the last sections of `docs/measurements.md`: the fits behind intervals and ranges."""

from __future__ import annotations

from tools.fitting.intervals import format_intervals_table
from tools.fitting.ratio_ranges import (
    format_order_table,
    format_ranges_table,
    format_scaling_table,
    load_ratios,
)

_SECTIONS = """\
## Fitted intervals

`make regenerate` adds this section and the next ones. **Their figures are fits.** \
[Accuracy](accuracy.md#intervals) gives the coverage on new jobs, which is lower.

The kind is `interval_kind` in JSON. "Inside" is the share of a source's rows within the interval \
that is computed from the other sources.

{intervals}
## Fitted ranges of ratios

A *series* is one job at two sizes at least four times apart, and a *pair* is two runs that differ \
in one setting. The range's weights are fitted to these two kinds, and each source is scored with \
the weights of the others. *Schemes* are runs that differ in their synchronization scheme or its \
servers. *Sizes* compare each size of a job with its smallest that has several GPUs, if it is at \
least twice as large.

{ranges}
## Scaling on these tables

A table's error is the mean absolute error of the scaling efficiencies of its sizes. The figure is \
the median over tables.

{scaling}
## Orders on these tables

These pairs have a predicted lead of over 5 %.

{orders}"""


def format_fitted_ranges() -> str:
    """Format the stored intervals, and the scores of the stored ratios, as Markdown sections."""
    ratios = load_ratios()
    return _SECTIONS.format(
        intervals=format_intervals_table(),
        ranges=format_ranges_table(ratios),
        scaling=format_scaling_table(ratios),
        orders=format_order_table(ratios),
    )
