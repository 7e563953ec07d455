"""Presentation of a prediction: text reports, plots and the HTML page.

`reporting` writes text, `plot` draws figures, and `page` builds the HTML report. `table` and
`table_report` are the tables and reports that sweeps, searches and comparisons share. Start with
`reporting.report`.
"""
