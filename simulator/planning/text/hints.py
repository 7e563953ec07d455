"""Suggestions for unknown keys and names: likely typos and other tools' names."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.tables.aliases import ALIASES, canonical_key, spellings
from rehearsal.simulator.planning.tables.index import ARRAYS, SECTIONS, keys_in, plan_keys, table_of
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.planning.text.positions import key_path
from rehearsal.simulator.planning.text.synonyms import advice_on, key_of
from rehearsal.topologies.names import similar

MOST_LISTED = 12
_TYPO = 0.72  # least similarity of a misspelt key to the intended one
_LONG_ENOUGH = 4  # letters: shorter names are near to too many


def nearest(word: str, known: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Name in `known` that `word` was most likely meant to be."""
    spelled = {folded_name(name): name for name in known}
    wanted = folded_name(word)
    if wanted in spelled:
        return spelled[wanted]
    if len(wanted) >= 3 and (begun := [n for n in spelled if n.startswith(wanted)]):
        return spelled[min(begun, key=len)]
    near = difflib.get_close_matches(wanted, spelled, n=1, cutoff=cutoff)
    return spelled[near[0]] if near else None


def nearest_product(word: str, known: Iterable[str]) -> str | None:
    """The same for networks and devices, whose numbers make them another thing.

    >>> [nearest_product(name, ["coates-3b", "llama3-8b"]) for name in
    ...  ("opt-30b", "Llama 3.1 8B")]
    [None, 'llama3-8b']
    """
    return next(iter(similar(word, known)), None)


def folded_name(name: str) -> str:
    """A name without what people write differently."""
    return "-".join(name.lower().replace("_", " ").split())


def choices(
    word: str,
    known: Sequence[str],
    more: str = "",
    near: str | None = None,
    find: Callable[[str, Iterable[str]], str | None] = nearest,
) -> str:
    """Remedy for the unknown name `word`: the nearest, and the allowed.

    Args:
        word: that is not known.
        known: names that are; a long list is cut.
        more: where the rest of a long list is.
        near: that was meant, if it is known.
        find: what finds it otherwise.
    """
    near = near or find(word, known)
    guess = f"did you mean '{near}'? " if near else ""
    listed = ", ".join(known[:MOST_LISTED])
    if len(known) > MOST_LISTED:
        listed = more or f"{listed}, ..."
    return f"{guess}allowed: {listed}"


def joined(*parts: str | int) -> str:
    """Dotted key of a path; indices stand in brackets."""
    key = ""
    for part in parts:
        if isinstance(part, int):
            key += f"[{part}]"
        elif part:
            bare = part.replace("-", "").replace("_", "")
            name = part if bare.isascii() and bare.isalnum() else shown(part)
            key += f".{name}" if key else name
    return key


def unknown_key(table: str, name: str) -> Fault:
    """Fault of a key that `table` does not have."""
    known = keys_in(table)
    problem = f"unknown key {shown(name)}"
    key = joined(*key_path(table), name)
    if (same := canonical_key(key)) != key:
        problem = f"is an alias of {same}, which is already set"
        return Fault(key, problem, "remove one of them")
    if remedy := advice_on(table, name):
        return Fault(key, problem, remedy)
    meant = meant_key(table, name)
    owner, _, own = (meant or "").rpartition(".")
    if meant is None or owner == table_of(table):
        return Fault(key, problem, choices(name, known, near=own, find=lambda *_: None))
    if meant in SECTIONS:
        return Fault(key, problem, f"did you mean [{meant}]?")
    if name in (own, *ALIASES.get(meant, ())):
        where = f"[[{owner}]]" if owner in ARRAYS else f"[{owner}]"
        return Fault(key, problem, f"it belongs in {where}")
    return Fault(key, problem, f"did you mean {meant}?")


def unknown_path(key: str) -> Fault:
    """Fault of a dotted key that no plan has."""
    if key in SECTIONS:
        listed = ", ".join(f"{key}.{name}" for name in keys_in(key)[:2])
        return Fault(key, "is a table, not a key", f"use one of its keys: {listed}, ...")
    table, _, name = key.rpartition(".")
    known = table if table in SECTIONS else ""
    remedy = "`simulate schema --markdown` lists all keys"
    if said := advice_on(table, name):
        remedy = said
    elif meant := meant_key(known, name):
        remedy = f"did you mean {meant}?"
    return Fault(key, f"unknown key {shown(key)}", remedy)


def meant_key(table: str, name: str) -> str | None:
    """Dotted key that was likely meant by a name that `table` has not.

    What others call so; else the same of another table; else the nearest, of this
    table if there is one.
    """
    if key := key_of(name):
        return key
    if len(name) > 1:
        for other in SECTIONS:
            if name in keys_in(other):
                return f"{other}.{name}"
    table = table_of(table)
    own = [f"{table}.{key}" if table else key for key in keys_in(table)]
    names = {s.rpartition(".")[2]: s for key in own for s in spellings(key)}
    if near := _misspelt(name, names):
        return names[near]
    if len(name) < _LONG_ENOUGH or not name.isidentifier():
        return None
    near = _misspelt(name, _last_parts())
    return _last_parts()[near] if near else None


def _misspelt(name: str, known: Iterable[str]) -> str | None:
    """The key that `name` is a typo of.

    Keys that only share a word with it, as `lora_alpha` and `lora_rank` do, mean
    something else and are not suggested.
    """
    near = nearest(name, known, _TYPO)
    if near is None:
        return None
    words, others = (set(re.split("[-.]", folded_name(each))) for each in (name, near))
    rest, other_rest = ("".join(sorted(w)) for w in (words - others, others - words))
    return near if not rest or nearest(rest, [other_rest], _TYPO) else None


@cache
def _last_parts() -> dict[str, str]:
    """Dotted keys of a plan by their last part, of several the first."""
    return {key.rpartition(".")[2]: key for key in reversed(plan_keys())}


def renamed(table: str, loc: tuple[int | str, ...]) -> str | None:
    """Key that an unknown one was likely meant for, as it would stand."""
    owner = joined(*table.split("."), *loc[:-1])
    meant = canonical_key(meant_key(owner, str(loc[-1])) or "")
    table, _, name = meant.rpartition(".")
    return f"{owner}.{name}" if table == table_of(owner) else meant
