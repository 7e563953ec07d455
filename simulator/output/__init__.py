"""Presentation of a prediction: text reports, plots and the HTML page.

`reporting/` writes text, `plot/` draws figures, and `html_page/` builds the HTML report. `table.py`
and `table_report.py` are the tables and reports that sweeps, searches and comparisons share. Start
with `reporting/report.py`.
"""
