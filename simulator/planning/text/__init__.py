"""TOML into tables and back, and messages that help."""
