"""Hash what a profile's fit depends on, to tell whether the file was edited since the fit."""

from __future__ import annotations

import hashlib
import json
from functools import lru_cache
from pathlib import Path

from rehearsal.parsing.text_files import decode_text, read_bytes
from rehearsal.parsing.toml_files import is_toml_path, parse_toml_cached
from rehearsal.simulator.profiles.profile_file import MAX_FILE_SIZE

_DIGEST_LENGTH = 16
_IGNORED_KEYS = {
    "": ("title", "basis", "reasons", "base"),
    "calibration": ("digest",),
    "constants": ("allocator_share", "transient_scale"),  # no time depends on them
}


def compute_digest(text: str) -> str:
    """Return a hash of a valid profile's values and of its base, wherever that file is."""
    base = parse_toml_cached(text).get("base", "")
    if is_toml_path(base):
        base = compute_digest(read_profile_text(base))
    return _hash(base + _hash_own_values(text))


def read_profile_text(path: str) -> str:
    """Return the text of a profile file."""
    return decode_text(read_bytes(Path(path), MAX_FILE_SIZE))


@lru_cache(maxsize=8)
def _hash_own_values(text: str) -> str:
    tables = dict(parse_toml_cached(text))
    sections = {"": tables} | {name: tables.pop(name, {}) for name in _IGNORED_KEYS if name}
    values = {
        name: {key: value for key, value in table.items() if key not in _IGNORED_KEYS[name]}
        for name, table in sections.items()
    }
    return _hash(json.dumps(values, sort_keys=True, default=str))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]
