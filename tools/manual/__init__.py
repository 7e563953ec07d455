"""Generate the manual's reference pages from the code.

`api_reference.py` generates docs/api.md from the public API, and `command_reference.py` generates
docs/commands.md from the click commands. `fitted_ranges.py` writes the last sections of
docs/measurements.md. The three are independent.
"""
