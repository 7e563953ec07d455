"""Load calibration profiles from TOML files.

A collective library such as NCCL picks the fastest of several protocols for each message.
`[links.LINK]` holds the latency and efficiency of a link's first protocol. `[links.LINK.PROTOCOL]`
adds another, stored as the `LinkFit` named `LINK.PROTOCOL`. A profile with `base = "OTHER"`
inherits every value that it does not set.

A plan may also give the path of a profile that `simulate calibrate` wrote. Such a file holds
measured kernel times and the device they were measured on.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache, lru_cache
from math import ceil
from pathlib import Path
from typing import Any

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.text_files import NotTextError, decode_text, read_bytes
from rehearsal.parsing.toml_files import is_toml_path, parse_toml_cached
from rehearsal.parsing.toml_section import Section
from rehearsal.parsing.validation_errors import (
    InvalidFileError,
    InvalidKeysError,
    KeyIssue,
    iter_unknown_keys,
    validate_section,
)
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.older_formats import upgrade_profile
from rehearsal.simulator.profiles.profile import (
    HostFit,
    LinkFit,
    Profile,
    StepErrors,
    split_fit_name,
)
from rehearsal.simulator.profiles.profile_schema import (
    CONSTANT_UNITS,
    OPTIONAL_CONSTANT_UNITS,
    PROFILE_FORMAT_VERSION,
    ProfileKeys,
)
from rehearsal.simulator.profiles.slowdowns import SoftwareVersion

PROFILES_DIR = Path(__file__).parent / "built_in"
_PROFILE_NAMES = tuple(sorted(path.stem for path in PROFILES_DIR.glob("*.toml")))
_GENERIC_PROFILE = "generic"  # for devices without a profile of their own
_MAX_NICS_PER_HOST = 8
_GEMM_RATE_KEYS = ("matrix_efficiency", "sustained_efficiency")
MAX_FILE_SIZE = "10 MB"  # a profile with 20,000 kernels has 1.5 MB


class UnknownProfileError(ValueError):
    """Raised when a profile does not exist or cannot be loaded."""


class InvalidProfileError(InvalidFileError, UnknownProfileError):
    """Raised when a profile file has invalid keys."""


def load_profile(name: str) -> Profile:
    """Load a built-in calibration profile by name, or a user's by path.

    Raises:
        UnknownProfileError: The profile does not exist or is invalid.
    """
    if not is_toml_path(name):
        return load_builtin_profile(name)
    path = Path(name)
    text = ""
    try:
        text = decode_text(read_bytes(path, MAX_FILE_SIZE))
        return parse_user_profile(path.stem, text)
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except InvalidKeysError as error:
        raise InvalidProfileError(path, text, error) from None
    except NotTextError as error:
        problem = str(error)
    except ValueError as error:
        problem = f"is not a calibration profile: {error}"
    raise UnknownProfileError(f"{path.name} {problem}")


def parse_user_profile(stem: str, text: str) -> Profile:
    """Parse the text of a user's profile.

    Raises:
        ValueError: It is invalid.
    """
    # Bypass the cache if the base is a file: it may change while this text does not.
    has_base_file = is_toml_path(str(parse_toml_cached(text).get("base")))
    parse = _parse_user_profile.__wrapped__ if has_base_file else _parse_user_profile
    return parse(stem, text)


@lru_cache(maxsize=8)
def _parse_user_profile(stem: str, text: str) -> Profile:
    """Parse a user's calibration profile, marking the constants it sets as not overridable."""
    keys = parse_profile_keys(text)
    profile = _build_profile(stem, keys)
    link_keys = {f"links.{split_fit_name(name)[0]}" for name in keys.links}
    explicit_keys = profile.stated | link_keys | _explicit_values(keys.constants).keys()
    takes_layers = keys.layers
    if takes_layers is None:
        has_gemm_rates = bool(keys.kernels) or not explicit_keys.isdisjoint(_GEMM_RATE_KEYS)
        takes_layers = profile.takes_layers and not has_gemm_rates
    networks = (*profile.networks, *_iter_unrecorded_links(keys))
    return replace(
        profile, stated=frozenset(explicit_keys), takes_layers=takes_layers, networks=networks
    )


def _iter_unrecorded_links(keys: ProfileKeys) -> Iterator[MeasuredNetwork]:
    """Yield the fitted links without a record in `networks`, such as those within a node."""
    if not (keys.fit or keys.exchanges):  # its links were written by hand
        return
    recorded = {network.link for network in keys.networks}
    for name, table in keys.links.items():
        if name in recorded or split_fit_name(name)[1]:
            continue
        num_nodes = max((count for count, _ in table.bus_bandwidth), default=2)
        num_nics = None
        if table.nics and table.nics <= _MAX_NICS_PER_HOST:  # more are those of an NVLink rack
            num_nics = ceil(table.nics)
        yield MeasuredNetwork(link=name, nodes=num_nodes, nics_per_node=num_nics)


@lru_cache(maxsize=8)
def parse_profile_keys(text: str) -> ProfileKeys:
    """Parse and validate the TOML text of a profile.

    Raises:
        InvalidKeysError: A key is invalid, or the format version is unsupported.
    """
    toml_data = parse_toml_cached(text)
    version = toml_data.get("format")
    if isinstance(version, int) and not 1 <= version <= PROFILE_FORMAT_VERSION:
        readable = f"versions 1 to {PROFILE_FORMAT_VERSION}"
        problem = f"it has format version {version}; this release reads {readable}"
        raise InvalidKeysError([KeyIssue(("format",), problem)])
    return validate_section(ProfileKeys, upgrade_profile(toml_data), ignore_unknown=version is None)


def find_unknown_profile_keys(name: str) -> list[str]:
    """Return the unknown keys in a user's calibration profile file."""
    if not is_toml_path(name):
        return []
    toml_data = parse_toml_cached(decode_text(read_bytes(Path(name), MAX_FILE_SIZE)))
    return list(iter_unknown_keys(ProfileKeys, upgrade_profile(toml_data)))


@cache
def load_builtin_profile(name: str) -> Profile:
    """Load a calibration profile from `simulator/profiles/built_in`, caching the result."""
    path = PROFILES_DIR / f"{name}.toml"
    if not path.is_file():
        allowed = ", ".join(profile_names())
        raise UnknownProfileError(f"unknown profile '{name}'; allowed: {allowed}")
    return parse_profile(name, tomllib.loads(path.read_text("utf-8")))


def profile_names() -> tuple[str, ...]:
    """Return the names of all built-in calibration profiles."""
    return _PROFILE_NAMES


def parse_profile(name: str, table: Mapping[str, Any]) -> Profile:
    """Build a calibration profile from parsed TOML, ignoring unknown keys."""
    return _build_profile(name, validate_section(ProfileKeys, table, ignore_unknown=True))


def _build_profile(name: str, keys: ProfileKeys) -> Profile:
    if keys.base and not is_toml_path(keys.base) and keys.base not in _PROFILE_NAMES:
        problem = f"unknown profile '{keys.base}'"
        hint = format_choices(keys.base, _PROFILE_NAMES, list_all=True)
        raise InvalidKeysError([KeyIssue(("base",), problem, hint)])
    if keys.base:
        return _derive_profile(name, keys, load_profile(keys.base))
    values = _explicit_profile_fields(keys)
    hint = 'add it, or inherit it with base = "generic"'
    if missing := [
        key for key in CONSTANT_UNITS if key not in OPTIONAL_CONSTANT_UNITS and key not in values
    ]:
        paths = [("constants", key) for key in missing] if keys.constants else [("constants",)]
        raise InvalidKeysError([KeyIssue(path, "is missing", hint) for path in paths])
    if name != _GENERIC_PROFILE:
        generic = load_profile(_GENERIC_PROFILE)
        values = {"host": generic.host, **values}
        values["links"] = {**generic.links, **values["links"]}
    return Profile(name=name, basis=keys.basis, **values)


def _derive_profile(name: str, keys: ProfileKeys, parent: Profile) -> Profile:
    """Return the `parent` calibration profile, overridden by the values set in `keys`."""
    values = _explicit_profile_fields(keys)
    values["links"] = {**parent.links, **values["links"]}
    values["stated_parameters"] = {**parent.stated_parameters, **keys.parameters}
    # A file's own runs include those of its base, so its fit replaces the base's.
    inherited_values = parent.stated_parameters if keys.calibration else parent.parameters
    values["parameters"] = {**inherited_values, **values["parameters"]}
    inherited = (network for network in parent.networks if network.link not in keys.links)
    values["networks"] = (*keys.networks, *inherited)
    values["kernels"] = {**parent.kernels, **values["kernels"]}
    return replace(
        parent,
        name=name,
        basis=f"{parent.basis}; {name}: {keys.basis}",
        bases=(*parent.bases, parent.name),
        **values,
    )


def _explicit_profile_fields(keys: ProfileKeys) -> dict[str, Any]:
    """Return the `Profile` fields that the file sets."""
    values = {
        **_explicit_values(keys.constants),
        "links": {name: LinkFit(**_explicit_values(fit)) for name, fit in keys.links.items()},
        "kernels": {name: table.to_kernel_table() for name, table in keys.kernels.items()},
        "host": keys.host and HostFit(**_explicit_values(keys.host)),
        "error": keys.error and StepErrors(**_explicit_values(keys.error)),
        "algorithms": keys.algorithms or None,
        "convolutions": keys.convolutions or None,
        "is_blocking": keys.blocking,
        "takes_layers": keys.layers,
        "software": keys.software and SoftwareVersion(**_explicit_values(keys.software)),
        "parameters": keys.parameters | (keys.calibration.parameters if keys.calibration else {}),
        "stated_parameters": keys.parameters,
        "calibration": keys.calibration,
        "networks": tuple(keys.networks),
    }
    return {name: value for name, value in values.items() if value is not None}


def _explicit_values(section: Section | None) -> dict[str, Any]:
    """Return the values explicitly set in a TOML section, except its `source` citation."""
    names = section.model_fields_set - {"source"} if section else ()
    return {name: getattr(section, name) for name in names}


def rebase_profile(name: str, profile: Profile) -> Profile:
    """Rebuild a built-in calibration profile on a modified copy of one it inherits from.

    Args:
        name: A profile that inherits, directly or not, from `profile.name`.
        profile: Replaces that ancestor, for example during a fit.

    Raises:
        UnknownProfileError: `name` does not inherit from `profile.name`.
    """
    if name == profile.name:
        return profile
    path = PROFILES_DIR / f"{name}.toml"
    keys = parse_profile_keys(path.read_text("utf-8")) if path.is_file() else None
    if keys is None or not keys.base:
        raise UnknownProfileError(f"profile '{name}' is not based on '{profile.name}'")
    return _derive_profile(name, keys, rebase_profile(keys.base, profile))


def default_host_fit() -> HostFit:
    """Return the host's copy and reduction bandwidths in the generic calibration profile."""
    return load_profile(_GENERIC_PROFILE).host
