"""Names in stored plans, profiles and data sheets that stand for another built-in profile."""

from typing import Annotated

from pydantic import AfterValidator

_PROFILE_BY_ALIAS = {
    "a100-2024": "a100",
    "a100-zero-3": "a100",
    "h100-2025": "h100",
    "h100-500w": "h100",  # the power limit is a property of the device
    "h100-deepspeed": "h100",
}


def resolve_profile_alias(name: str) -> str:
    """Return the built-in profile that an alias stands for, or any other name or path as it is."""
    return _PROFILE_BY_ALIAS.get(name, name)


ProfileName = Annotated[str, AfterValidator(resolve_profile_alias)]
"""The type of every key that names a profile, so that no later code meets an alias."""
