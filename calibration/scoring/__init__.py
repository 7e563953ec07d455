"""Score predictions against measurements, per row and per file.

Start with `entry_point.py` and `score.py`. `predictions.py` predicts each row, `row_scores.py` and
`file_scores.py` hold the errors, and `report.py` and `markdown_report.py` format them.
`coverage.py` checks prediction intervals.
"""
