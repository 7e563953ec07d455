"""Read what users write: text files, TOML tables, CSV rows, names and numbers.

Nothing here knows a plan, a model or a device, so every package may import it. Start with
`text_files.py`, which reads and decodes a file. `toml_section.py` has the base class of validated
tables, and `validation_errors.py` turns their errors into messages.
"""
