"""Generate the manual's reference pages from the code.

`api_reference.py` generates docs/api.md from the public API, and `command_reference.py` generates
docs/commands.md from the click commands. The two are independent.
"""
