"""Reading and writing TOML plans, and their error messages.

Start with `parser.py`, which turns text and overrides into validated sections. `overrides.py`
applies `--set`, `toml_positions.py` finds an error's line, and `unknown_keys.py` its hint.
`short_toml.py` writes a plan back.
"""
