"""Text reports of results.

Start with `report.py`, the report of a training step. `summary.py` writes its top part, and
`explanation.py` the sections that `--explain` adds. Most other modules write one section or one
kind of note. `labels.py`, `key_words.py`, `table_formatting.py` and `text_layout.py` hold the
shared wording and layout.
"""
