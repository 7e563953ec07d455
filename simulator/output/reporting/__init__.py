"""Text reports of results.

Start with `report`, the report of a training step. `summary` writes its top part, and `explanation`
the sections that `--explain` adds. Most other modules write one section or one kind of note.
`labels`, `key_words`, `table_formatting` and `text_layout` hold the shared wording and layout.
"""
