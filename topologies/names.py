"""Names as people spell them: letter case, hyphens and spaces make no difference."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable


def folded(name: str) -> str:
    """A name as it is compared.

    >>> folded("Llama-3 8B") == folded("llama3-8b")
    True
    """
    return re.sub(r"[\s_-]+", "", name).lower()


def meant(name: str, known: Iterable[str]) -> str | None:
    """The one known name that is spelled like this; None if there is none, or several.

    >>> meant("InfiniBand HDR", ["infiniband-hdr", "infiniband-ndr"])
    'infiniband-hdr'
    """
    alike = [each for each in known if folded(each) == folded(name)]
    return alike[0] if len(alike) == 1 else None


def similar(name: str, known: Iterable[str]) -> list[str]:
    """Product names that `name` may be short for or a typo of, the best first.

    A different model number or series letter means a different product.

    >>> similar("a10", ["k10", "a100", "a10g"]), similar("h10", ["k10", "h100"])
    (['a10g'], [])
    """
    spelled = {folded(each): each for each in known}
    if not (wanted := _parts(name)):
        return []
    begun = [n for n in spelled.values() if _parts(n)[: len(wanted)] == wanted]
    if begun:
        return sorted(begun, key=len)
    near = difflib.get_close_matches(folded(name), spelled, n=5)
    return [spelled[n] for n in near if _is_same_product(wanted, _parts(spelled[n]))]


def _parts(name: str) -> list[str]:
    """Words and numbers of a name."""
    return re.findall(r"[a-z]+|\d+", name.lower())


def _is_same_product(one: list[str], other: list[str]) -> bool:
    """Whether the series agree up to a typo, and no number contradicts the other's."""
    if not difflib.get_close_matches(one[0], other[:1], cutoff=0.7):
        return False
    both = ([part for part in each if part.isdigit()] for each in (one, other))
    few, many = sorted(both, key=len)
    left = iter(many)
    is_variant = len(few) > 2 and few[:2] == many[:2]  # such as another memory size
    return is_variant or all(number in left for number in few)
