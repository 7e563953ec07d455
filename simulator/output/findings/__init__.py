"""Turn findings into text, HTML and JSON. No other code reads the words of a finding.

Start with `answer.py`, which has the form of every report: labelled lines, a table, and findings.
"""
