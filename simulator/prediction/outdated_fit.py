"""Refit a profile in memory if another release fitted it, or if it was edited since its fit.

The runs are the user's data, and the file is left alone. The new fit is kept in the cache of
sweeps, where later commands and worker processes find it.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import Context
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.prediction.sweeping.cache import SweepCache, code_version
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_digest import compute_digest, read_profile_text
from rehearsal.simulator.profiles.profile_file import parse_user_profile
from rehearsal.simulator.version import VERSION

_CACHE_ENTRY = "refitted profile"
_copies_in_refit: set[str] = set()
"""The paths of the profiles that are being refitted, which plans take as they are stored."""


def get_release() -> str:
    """Return the version and a hash of the code, since the model also changes between versions."""
    return f"{VERSION}+{code_version()}"


def refit_if_outdated(path: str, stored: CalibrationRecord) -> Profile | None:
    """Return a new fit to a profile's runs; None if the stored one is current, or none exists."""
    if path in _copies_in_refit:
        return None
    text = read_profile_text(path)
    digest = compute_digest(text)
    if (stored.release, stored.digest) == (get_release(), digest):
        return None
    # The caller may be loading a plan, whose way of reading files must not reach the stored plans.
    return Context().run(_load_refit, Path(path).name, text, digest)


@lru_cache(maxsize=8)
def _load_refit(file_name: str, text: str, digest: str) -> Profile | None:
    cache = SweepCache(f"{_CACHE_ENTRY} {digest} {text}")
    with suppress(ValueError):  # a damaged entry is replaced
        if isinstance(cached := cache.get(_CACHE_ENTRY), str):
            return parse_user_profile(Path(file_name).stem, cached)
    refitted = _refit(file_name, text)
    if refitted is None:
        return None
    cache.put(_CACHE_ENTRY, refitted)
    cache.flush()
    return parse_user_profile(Path(file_name).stem, refitted)


def _refit(file_name: str, text: str) -> str | None:
    # With a copy, no cache keeps a prediction of the old fit under the user's path.
    with TemporaryDirectory() as folder:
        copy = Path(folder, file_name)
        copy.write_text(text, encoding="utf-8")
        _copies_in_refit.add(str(copy))
        try:
            fit = import_module("rehearsal.calibration.from_training.profile_fit")
            return str(fit.refit_profile(copy))
        except RehearsalError:  # reports name the runs that cannot be predicted
            return None
        finally:
            _copies_in_refit.discard(str(copy))


Miss = None  # TODO: delete both with their last importers


def check_fit(*_):  # noqa
    from types import SimpleNamespace  # noqa

    return SimpleNamespace(path="", misses=(), problem="")
