"""Parse score files: published measurements together with their plans.

Start with `parser.py`, whose docstring shows the format. `schema.py` has the keys and their types,
and `records.py` the parsed result. `csv_rows.py` reads the rows that a file keeps in a CSV table.
"""
