"""Match user-supplied names, ignoring case, hyphens and spaces."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from functools import lru_cache


@lru_cache(maxsize=4096)  # every plan compares its names with the whole catalogue
def normalize_name(name: str) -> str:
    """Return `name` in lower case, without spaces, underscores and hyphens.

    >>> normalize_name("Llama-3 8B") == normalize_name("llama3-8b")
    True
    """
    return re.sub(r"[\s_-]+", "", name).lower()


def match_name(name: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate that matches `name`, or None unless exactly one does.

    >>> match_name("InfiniBand HDR", ["infiniband-hdr", "infiniband-ndr"])
    'infiniband-hdr'
    """
    normalized = normalize_name(name)
    matches = [candidate for candidate in candidates if normalize_name(candidate) == normalized]
    return matches[0] if len(matches) == 1 else None


def suggest_names(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the product names that `name` may abbreviate or misspell, best first.

    A different model number or series letter means a different product.

    >>> suggest_names("a10", ["k10", "a100", "a10g"])
    ['a10g']
    >>> suggest_names("h10", ["k10", "h100"])
    []
    """
    by_normalized_name = {normalize_name(candidate): candidate for candidate in candidates}
    if not (tokens := _tokenize(name)):
        return []
    prefix_matches = [
        candidate
        for candidate in by_normalized_name.values()
        if _tokenize(candidate)[: len(tokens)] == tokens
    ]
    if prefix_matches:
        return sorted(prefix_matches, key=len)
    close_matches = difflib.get_close_matches(normalize_name(name), by_normalized_name, n=5)
    return [
        by_normalized_name[match]
        for match in close_matches
        if _is_same_product(tokens, _tokenize(by_normalized_name[match]))
    ]


def _tokenize(name: str) -> list[str]:
    """Split a name into words and numbers."""
    return re.findall(r"[a-z]+|\d+", name.lower())


def _is_same_product(tokens: list[str], other_tokens: list[str]) -> bool:
    """Return whether two product names share a series (up to a typo) and model numbers."""
    if not difflib.get_close_matches(tokens[0], other_tokens[:1], cutoff=0.7):
        return False
    number_lists = (
        [token for token in name_tokens if token.isdigit()]
        for name_tokens in (tokens, other_tokens)
    )
    shorter, longer = sorted(number_lists, key=len)
    remaining = iter(longer)
    is_variant = len(shorter) > 2 and shorter[:2] == longer[:2]  # such as another memory size
    # `in` consumes the iterator, so this tests for a subsequence.
    return is_variant or all(number in remaining for number in shorter)
