"""Presentation of a prediction: text reports, plots and the HTML page.

`reporting/` writes text, `plot/` draws figures, and `html_page/` builds the HTML report.
`findings/` renders the findings of every answer, and `table.py` the tables of sweeps, searches and
comparisons. Start with `reporting/report.py`.
"""
