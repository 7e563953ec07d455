"""Plans: their tables, parsing, validation, error messages and serialization."""
