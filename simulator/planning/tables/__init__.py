"""The tables of a plan, as pydantic models."""
