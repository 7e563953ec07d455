"""The package version, read by both reports and packaging."""

VERSION = "0.10.0"

SCHEMA_VERSION = 3
"""Version of the JSON that commands print. A later version may remove keys."""
