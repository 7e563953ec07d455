"""Training libraries: one record each, with defaults, traits, layouts and option names.

Start with `record.py`, which defines what a record holds.
`training.library` names a record. The records are in `families/`, where `registry.py` finds them.
`training.tool` names a tool on top of the library, whose records are in `tools/`.
"""
