"""The package version, read by both reports and packaging."""

VERSION = "0.1.0"

SCHEMA_VERSION = 1
"""Version of every JSON object that a command prints; a later one may lack keys."""
