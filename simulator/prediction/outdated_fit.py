"""Refit a profile in memory if another release fitted it, or if it was edited since its fit.

The runs are the user's data, and the file is left alone. The new fit is kept in the cache of
sweeps, where later commands and worker processes find it.
"""

from __future__ import annotations

import tomllib
from contextlib import suppress
from contextvars import Context
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.planning.text.file_references import with_file_digests
from rehearsal.simulator.prediction.sweeping.cache import SweepCache, code_version, is_ignored
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_digest import compute_digest, read_profile_text
from rehearsal.simulator.profiles.profile_file import parse_user_profile
from rehearsal.simulator.version import VERSION

_CACHE_ENTRY = "refitted profile"
_copies_in_refit: set[str] = set()
"""The paths of the profiles that are being refitted, which plans take as they are stored."""


class Refit(NamedTuple):
    """A profile with a new fit, or else why none is possible. Both are empty if none is needed."""

    profile: Profile | None = None
    problem: str = ""


def get_release() -> str:
    """Return the version and a hash of the code, since the model also changes between versions."""
    return f"{VERSION}+{code_version()}"


def refit_if_outdated(path: str, stored: CalibrationRecord) -> Refit:
    """Fit a profile to its runs again, unless its stored fit is current."""
    if path in _copies_in_refit:
        return Refit()
    text = read_profile_text(path)
    digest = compute_digest(text)
    if (stored.release, stored.digest) == (get_release(), digest):
        return Refit()
    # The caller may be loading a plan, whose way of reading files must not reach the stored plans.
    return Context().run(_load_refit, Path(path), text, digest, is_fresh=is_ignored.get())


@lru_cache(maxsize=8)
def _load_refit(path: Path, text: str, digest: str, *, is_fresh: bool) -> Refit:
    stored = parse_user_profile(path.stem, text).calibration
    cache = SweepCache(f"{digest} {_hash_outside_files(stored)} {text}", is_fresh=is_fresh)
    with suppress(ValueError, TypeError):  # an entry that is missing or damaged
        return _parse_entry(path, *cache.get(_CACHE_ENTRY))
    entry = _refit(path.name, text)
    cache.put(_CACHE_ENTRY, entry)
    cache.flush()
    return _parse_entry(path, *entry)


def _parse_entry(path: Path, text: str, problem: str) -> Refit:
    return Refit(problem=problem) if problem else Refit(parse_user_profile(path.stem, text))


def _hash_outside_files(stored: CalibrationRecord | None) -> str:
    """Return a text that changes with any file that a run needs and the profile does not hold."""
    plans = []
    for run in (*stored.runs, *stored.rl_runs) if stored else ():
        with suppress(ValueError, RehearsalError):  # the refit reports a damaged plan
            plans.append(with_file_digests(resolve_aliases(tomllib.loads(run.plan))))
    return str(plans)


def _refit(file_name: str, text: str) -> tuple[str, str]:
    """Return the text of the refitted profile, and the problem if there is none."""
    # With a copy, no cache keeps a prediction of the old fit under the user's path.
    with TemporaryDirectory() as folder:
        copy = Path(folder, file_name)
        copy.write_text(text, encoding="utf-8")
        _copies_in_refit.add(str(copy))
        try:
            fit = import_module("rehearsal.calibration.from_training.profile_fit")
            return fit.refit_profile(copy), ""
        except RehearsalError as error:
            return "", str(error).partition("\n")[0].removeprefix("the profile: ")
        finally:
            _copies_in_refit.discard(str(copy))
