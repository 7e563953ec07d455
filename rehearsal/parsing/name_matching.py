"""Match user-supplied names, and suggest the intended one for a name that is unknown."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from itertools import islice

MAX_LISTED_CHOICES = 12
_MIN_SIMILARITY = 0.6
_MIN_TYPO_SIMILARITY = 0.72  # between a misspelled key and the intended one


@lru_cache(maxsize=4096)  # every plan compares its names with the whole catalogue
def normalize_name(name: str) -> str:
    """Return `name` in lower case, without spaces, underscores and hyphens.

    >>> normalize_name("Llama-3 8B") == normalize_name("llama3-8b")
    True
    """
    return re.sub(r"[\s_-]+", "", name).lower()


def hyphenate_name(name: str) -> str:
    """Return `name` in lower case, with hyphens for spaces and underscores."""
    return "-".join(name.lower().replace("_", " ").split())


def match_name(name: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate that matches `name`, or None unless exactly one does.

    >>> match_name("InfiniBand HDR", ["infiniband-hdr", "infiniband-ndr"])
    'infiniband-hdr'
    """
    normalized = normalize_name(name)
    matches = [candidate for candidate in candidates if normalize_name(candidate) == normalized]
    return matches[0] if len(matches) == 1 else None


def closest_spelling(
    word: str, candidates: Iterable[str], cutoff: float = _MIN_SIMILARITY
) -> str | None:
    """Return the candidate that is spelled most like `word`, if it reaches `cutoff` of 1."""
    by_spelling = {hyphenate_name(name): name for name in candidates}
    matches = difflib.get_close_matches(hyphenate_name(word), by_spelling, n=1, cutoff=cutoff)
    return by_spelling[matches[0]] if matches else None


def closest_name(
    word: str, candidates: Iterable[str], cutoff: float = _MIN_SIMILARITY
) -> str | None:
    """Return the candidate that `word` abbreviates or misspells.

    >>> [closest_name(word, ["pipeline", "tensor"]) for word in ("pip", "Tensro", "data")]
    ['pipeline', 'tensor', None]
    """
    names = [*candidates]
    prefix = hyphenate_name(word)
    completions = [name for name in names if hyphenate_name(name).startswith(prefix)]
    if len(prefix) >= 3 and completions:
        return min(completions, key=len)
    return closest_spelling(word, names, cutoff)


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
    if not closest_spelling(tokens[0], other_tokens[:1], cutoff=0.7):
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


def closest_catalogue_name(word: str, candidates: Iterable[str]) -> str | None:
    """Return the closest model or device name, treating its numbers as significant.

    >>> [closest_catalogue_name(name, ["coates-3b", "llama3-8b"]) for name in
    ...  ("opt-30b", "Llama 3.1 8B")]
    [None, 'llama3-8b']
    """
    return next(iter(suggest_names(word, candidates)), None)


def correct_typo(name: str, candidates: Iterable[str]) -> str | None:
    """Return the key of which `name` is a misspelling, if any.

    Keys that only share a word with it, as `lora_alpha` and `lora_rank` do, mean
    something else and are not suggested.
    """
    closest = closest_name(name, candidates, _MIN_TYPO_SIMILARITY)
    if closest is None:
        return None
    words = set(re.split("[-.]", hyphenate_name(name)))
    other_words = set(re.split("[-.]", hyphenate_name(closest)))
    extra = "".join(sorted(words - other_words))
    other_extra = "".join(sorted(other_words - words))
    is_typo = not extra or closest_name(extra, [other_extra], _MIN_TYPO_SIMILARITY)
    return closest if is_typo else None


def format_choices(  # noqa: PLR0913 - all but two are optional
    word: str,
    candidates: Collection[str],
    list_command: str = "",
    suggestion: str | None = None,
    matcher: Callable[[str, Iterable[str]], str | None] = closest_name,
    *,
    list_all: bool = False,
) -> str:
    """Build the hint for an unknown name: the closest match and the allowed values.

    Args:
        list_command: Shown instead of a list that is too long.
        suggestion: The intended name, if the caller knows it.
        matcher: Finds the intended name otherwise.
        list_all: For names that no command or page lists.
    """
    suggestion = suggestion or matcher(word, candidates)
    question = f"did you mean '{suggestion}'? " if suggestion else ""
    allowed = ", ".join(candidates)
    if len(candidates) > MAX_LISTED_CHOICES and not list_all:
        allowed = list_command or ", ".join([*islice(candidates, MAX_LISTED_CHOICES), "..."])
    return f"{question}allowed: {allowed}"


def join_names(names: Iterable[object], conjunction: str) -> str:
    """Join names as in a sentence.

    >>> join_names([1, 2, 3], "or")
    '1, 2 or 3'
    """
    *leading, last = map(str, names)
    return f"{', '.join(leading)} {conjunction} {last}" if leading else last
