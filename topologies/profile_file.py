"""Profiles as files: what a TOML table of constants says, and where profiles are.

A library has several protocols on one link, each with its own latency and share of
the bandwidth, and takes the fastest for a message. The table `[links.LINK]` is the
first of them, and `[links.LINK.PROTOCOL]` another, which is kept as the fit of a link
called `LINK.PROTOCOL`. A profile that only adds links or a few constants to another
says `base = "OTHER"` and has the rest from it.

A plan may also name a profile that `simulate calibrate` wrote, by its path. Such a file
holds measured kernels (`rehearsal.topologies.kernels`) and the device that they were
measured on.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from rehearsal.topologies.key_faults import (
    FaultyFile,
    FaultyKeys,
    KeyFault,
    unknown_keys,
    validated,
)
from rehearsal.topologies.layers import Software
from rehearsal.topologies.profile import HostFit, LinkFit, Profile, StepErrors
from rehearsal.topologies.profile_keys import FORMAT, OPTIONAL, UNITS, ProfileKeys
from rehearsal.topologies.section import Section
from rehearsal.topologies.text_files import decoded, read_bytes

PROFILES = Path(__file__).parent / "profiles"
_GENERAL = "generic"  # profile of devices that have no other
_GEMM_RATES = ("matrix_efficiency", "sustained_efficiency")
LARGEST = "10 MB"  # of a file; one with 20,000 kernels has 1.5 MB


class UnknownProfileError(ValueError):
    """No profile of that name."""


class FaultyProfile(FaultyFile, UnknownProfileError):  # noqa: N818 - as its first base
    """A profile's file with faults, and all of them."""


def load_profile(name: str) -> Profile:
    """A profile of `topologies/profiles` by name, or another by its path.

    Raises:
        UnknownProfileError: there is none, or its file is no profile.
    """
    if not is_file_name(name):
        return named_profile(name)
    path, text = Path(name), ""
    try:
        text = decoded(read_bytes(path, LARGEST))
        # A base in a file of its own may have changed although this text has not.
        has_base_file = is_file_name(str(tables_of(text).get("base")))
        return (_of_text.__wrapped__ if has_base_file else _of_text)(path.stem, text)
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except FaultyKeys as error:
        raise FaultyProfile(path, text, error) from None
    except ValueError as error:
        problem = f"is not a calibration profile: {error}"
    raise UnknownProfileError(f"{path.name} {problem}")


@lru_cache(maxsize=8)
def _of_text(stem: str, text: str) -> Profile:
    """Profile of a user's file, whose own constants no layer may change."""
    keys = read_keys(text)
    profile = _profile(stem, keys)
    links = {f"links.{name.partition('.')[0]}" for name in keys.links}
    stated = profile.stated | links | _given(keys.constants).keys()
    takes_layers = keys.layers
    if takes_layers is None:
        has_gemms = bool(keys.kernels) or not stated.isdisjoint(_GEMM_RATES)
        takes_layers = profile.takes_layers and not has_gemms
    return replace(profile, stated=frozenset(stated), takes_layers=takes_layers)


@lru_cache(maxsize=8)
def read_keys(text: str) -> ProfileKeys:
    """Validated keys of a profile's text.

    Raises:
        FaultyKeys: keys are wrong, or the format is a later one.
    """
    tables = tables_of(text)
    version = tables.get("format")
    if isinstance(version, int) and version != FORMAT:
        problem = f"it has format version {version}; this release reads version {FORMAT}"
        raise FaultyKeys([KeyFault(("format",), problem)])
    return validated(ProfileKeys, tables, ignore_unknown=version is None)


def ignored_keys(name: str) -> list[str]:
    """Keys of a profile's file that mean nothing; none where `name` is no file."""
    if not is_file_name(name):
        return []
    tables = tables_of(decoded(read_bytes(Path(name), LARGEST)))
    return list(unknown_keys(ProfileKeys, tables))


@lru_cache(maxsize=8)
def tables_of(text: str) -> Mapping[str, Any]:
    """Tables of a profile's text; a plan looks at the same file often."""
    return tomllib.loads(text)


def is_file_name(name: str) -> bool:
    """Whether the name of a profile, or of a device, is that of a file."""
    return name.lower().endswith(".toml")


@cache
def named_profile(name: str) -> Profile:
    """A profile of `topologies/profiles`; every call the same one."""
    path = PROFILES / f"{name}.toml"
    if not path.is_file():
        known = ", ".join(profile_names())
        raise UnknownProfileError(f"unknown profile '{name}'; allowed: {known}")
    return parse_profile(name, tomllib.loads(path.read_text("utf-8")))


@cache
def profile_names() -> tuple[str, ...]:
    """Names of all profiles."""
    return tuple(sorted(path.stem for path in PROFILES.glob("*.toml")))


def parse_profile(name: str, table: Mapping[str, Any]) -> Profile:
    """Profile in a TOML table, whose unknown keys are ignored."""
    return _profile(name, validated(ProfileKeys, table, ignore_unknown=True))


def _profile(name: str, keys: ProfileKeys) -> Profile:
    if keys.base:
        return _added(name, keys, load_profile(keys.base))
    values = _stated(keys)
    remedy = 'add it, or inherit it with base = "generic"'
    if missing := [key for key in UNITS if key not in OPTIONAL and key not in values]:
        paths = [("constants", key) for key in missing] if keys.constants else [("constants",)]
        raise FaultyKeys([KeyFault(path, "is missing", remedy) for path in paths])
    if name != _GENERAL:
        general = load_profile(_GENERAL)
        values = {"host": general.host, **values}
        values["links"] = {**general.links, **values["links"]}
    return Profile(name=name, basis=keys.basis, **values)


def _added(name: str, keys: ProfileKeys, parent: Profile) -> Profile:
    """Profile that only says in what it differs from another."""
    values = _stated(keys)
    values["links"] = {**parent.links, **values["links"]}
    values["parameters"] = {**parent.parameters, **values["parameters"]}
    values["kernels"] = {**parent.kernels, **values["kernels"]}
    return replace(
        parent,
        name=name,
        basis=f"{parent.basis}; {name}: {keys.basis}",
        bases=(*parent.bases, parent.name),
        **values,
    )


def _stated(keys: ProfileKeys) -> dict[str, Any]:
    """Fields of a `Profile`, as far as its file states them."""
    values = {
        **_given(keys.constants),
        "links": {name: LinkFit(**_given(fit)) for name, fit in keys.links.items()},
        "kernels": {name: table.kernels() for name, table in keys.kernels.items()},
        "host": keys.host and HostFit(**_given(keys.host)),
        "error": keys.error and StepErrors(**_given(keys.error)),
        "algorithms": keys.algorithms or None,
        "convolutions": keys.convolutions or None,
        "is_blocking": keys.blocking,
        "takes_layers": keys.layers,
        "software": keys.software and Software(**_given(keys.software)),
        "parameters": keys.parameters,
        "calibration": keys.calibration,
    }
    return {name: value for name, value in values.items() if value is not None}


def _given(table: Section | None) -> dict[str, Any]:
    """Values that a table states, without the remark on their source."""
    names = table.model_fields_set - {"source"} if table else ()
    return {name: getattr(table, name) for name in names}


def rebased(name: str, profile: Profile) -> Profile:
    """A profile of `topologies/profiles` as it would be over another `profile`.

    Args:
        name: of a profile that has its constants, directly or not, from the one that
            is called as `profile` is.
        profile: in place of that one, such as while it is fitted.

    Raises:
        UnknownProfileError: it has nothing from that one.
    """
    if name == profile.name:
        return profile
    path = PROFILES / f"{name}.toml"
    keys = read_keys(path.read_text("utf-8")) if path.is_file() else None
    if keys is None or not keys.base:
        raise UnknownProfileError(f"profile '{name}' is not based on '{profile.name}'")
    return _added(name, keys, rebased(keys.base, profile))


def general_host() -> HostFit:
    """Constants of hosts where no profile says them."""
    return load_profile(_GENERAL).host
