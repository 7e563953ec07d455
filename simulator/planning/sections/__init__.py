"""The config sections (TOML tables) of a plan, as pydantic models.

Most modules declare one section, such as `parallelism.py` for `[parallelism]`, and the manual's
list of keys is generated from their fields. Start with `section_registry.py`, which lists the
sections, and `section.py`, their base class.
"""
