"""Plans (TOML job configs): their sections, parsing, validation and serialization."""
