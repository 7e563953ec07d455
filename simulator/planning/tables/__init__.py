"""The config sections (TOML tables) of a plan, as pydantic models."""
