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
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from rehearsal.topologies.kernels import parse_kernels
from rehearsal.topologies.profile import HostFit, LinkFit, Profile, StepErrors
from rehearsal.topologies.profile_keys import FORMAT, unknown_keys
from rehearsal.topologies.text_files import decoded, read_bytes
from rehearsal.topologies.units import parse_quantity

PROFILES = Path(__file__).parent / "profiles"
_GENERAL = "generic"  # profile of devices that have no other
LARGEST = "10 MB"  # of a file; one with 20,000 kernels has 1.5 MB
_MOST_SAID = 5  # unknown keys

UNITS: dict[str, str] = {
    "matrix_efficiency": "1",
    "attention_efficiency": "1",
    "memory_efficiency": "1",
    "scores_efficiency": "1",
    "loss_efficiency": "1",
    "kernel_time": "s",
    "host_forward": "s",
    "host_backward": "s",
    "host_message": "s",
    "host_pass": "s",
    "host_step": "s",
    "device_overhead": "B",
    "overlap_slowdown": "1",
    "allocator_share": "1",
    "sustained_efficiency": "1",
    "bf16_efficiency": "1",
    "vector_efficiency": "1",
    "small_tiles": "1",
    "hidden_functions": "1",
    "maps_efficiency": "1",
    "convolution_efficiency": "1",
    "vector_convolutions": "1",
    "convolution_time": "s",
    "in_step": "1",
    "pass_spread": "1",
    "narrow_efficiency": "1",
    "part_copy": "s",
    "maps_host": "1",
    "host_wait": "s",
}
"""Unit of every constant in a profile file."""

OPTIONAL: dict[str, float] = {
    "overlap_slowdown": 0.0,
    "allocator_share": 0.0,
    "sustained_efficiency": 1.0,
    "bf16_efficiency": 0.0,
    "vector_efficiency": 1.0,
    "small_tiles": 0.0,
    "hidden_functions": 0.0,
    "maps_efficiency": 0.0,
    "convolution_efficiency": 0.0,
    "vector_convolutions": 0.0,
    "convolution_time": 0.0,
    "in_step": 1.0,
    "pass_spread": 0.0,
    "narrow_efficiency": 1.0,
    "part_copy": 0.0,
    "maps_host": 1.0,
    "host_wait": 0.0,
}
"""Constants that a profile may leave out, and what they are then."""

LINK_UNITS: dict[str, str] = {
    "efficiency": "1",
    "start": "s",
    "hop": "s",
    "transfer": "s",
}
"""Unit of every constant of a link in a profile file."""

LINK_OPTIONS: dict[str, str] = {
    "waits": "1",
    "window": "B",
    "reach": "1",
    "across": "1",
    "largest": "B",
    "core_rate": "B/s",
    "core_message": "s",
}
"""Unit of every constant that only some links have."""


class UnknownProfileError(ValueError):
    """No profile of that name."""


def load_profile(name: str) -> Profile:
    """A profile of `topologies/profiles` by name, or another by its path.

    Raises:
        UnknownProfileError: there is none, or its file is no profile.
    """
    if not is_file_name(name):
        return named_profile(name)
    path = Path(name)
    try:
        text = decoded(read_bytes(path, LARGEST))
        # A base in a file of its own may have changed although this text has not.
        has_base_file = is_file_name(str(tables_of(text).get("base")))
        return (_of_text.__wrapped__ if has_base_file else _of_text)(path.stem, text)
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except KeyError as error:
        problem = f"is no profile: {error} is missing"
    except (TypeError, ValueError) as error:
        problem = f"is no profile: {error}"
    raise UnknownProfileError(f"{path.name} {problem}")


@lru_cache(maxsize=8)
def _of_text(stem: str, text: str) -> Profile:
    tables = tables_of(text)
    _check_format(tables)
    return parse_profile(stem, tables)


def _check_format(tables: Mapping[str, Any]) -> None:
    """Refuse a profile that does not keep to the format that it names.

    Raises:
        ValueError: it has unknown keys, or the format is a later one.
    """
    if "format" not in tables:
        return
    if tables["format"] != FORMAT:
        raise ValueError(
            f"its format is {tables['format']}; this version reads {FORMAT}"
        )
    wrong = [
        f"unknown key '{key}'" + f", did you mean '{near}'?" * bool(near)
        for key, near in _unknown_keys(tables)
    ]
    if wrong:
        raise ValueError("; ".join(wrong[:_MOST_SAID]))


def _unknown_keys(tables: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    links = {*LINK_UNITS, *LINK_OPTIONS, "algorithms", "protocol"}
    return unknown_keys(tables, UNITS, links)


def ignored_keys(name: str) -> list[str]:
    """Keys of a profile's file that mean nothing; none where `name` is no file."""
    if not is_file_name(name):
        return []
    tables = tables_of(decoded(read_bytes(Path(name), LARGEST)))
    return [key for key, _ in _unknown_keys(tables)]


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
        raise UnknownProfileError(f"unknown profile '{name}'; there are {known}")
    return parse_profile(name, tomllib.loads(path.read_text("utf-8")))


@cache
def profile_names() -> tuple[str, ...]:
    """Names of all profiles."""
    return tuple(sorted(path.stem for path in PROFILES.glob("*.toml")))


def parse_profile(name: str, table: Mapping[str, Any]) -> Profile:
    """Profile in a TOML table."""
    if base := table.get("base"):
        return _added(name, table, load_profile(str(base)))
    links = dict(_link_fits(table.get("links", {})))
    constants = OPTIONAL | _constants(table["constants"])
    return Profile(
        name=name,
        host=_host_fit(table["host"]) if "host" in table else general_host(),
        links=links if name == _GENERAL else {**load_profile(_GENERAL).links, **links},
        basis=str(table["basis"]),
        error=_step_errors(table),
        algorithms=tuple(table.get("algorithms", ())),
        convolutions=tuple(table.get("convolutions", ())),
        kernels=parse_kernels(table.get("kernels", {})),
        is_blocking=table.get("blocking", False),
        **constants,  # type: ignore[arg-type]
    )


def _step_errors(table: Mapping[str, Any]) -> StepErrors | None:
    """How far steps were off, if the table of a profile says so."""
    if "error" not in table:
        return None
    low, high, families = (table["error"][key] for key in ("low", "high", "families"))
    return StepErrors(low=float(low), high=float(high), families=tuple(families))


def _added(name: str, table: Mapping[str, Any], parent: Profile) -> Profile:
    """Profile in a table that only says in what it differs from another."""
    return replace(
        parent,
        name=name,
        host=_host_fit(table["host"]) if "host" in table else parent.host,
        links={**parent.links, **dict(_link_fits(table.get("links", {})))},
        algorithms=tuple(table.get("algorithms", ())) or parent.algorithms,
        convolutions=tuple(table.get("convolutions", ())) or parent.convolutions,
        kernels={**parent.kernels, **parse_kernels(table.get("kernels", {}))},
        is_blocking=table.get("blocking", parent.is_blocking),
        **_constants(table.get("constants", {})),  # type: ignore[arg-type]
        basis=f"{parent.basis}; {name}: {table['basis']}",
        error=_step_errors(table) or parent.error,
        bases=(*parent.bases, parent.name),
    )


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
    table = tables_of(path.read_text("utf-8")) if path.is_file() else {}
    if "base" not in table:
        raise UnknownProfileError(f"profile '{name}' is not based on '{profile.name}'")
    return _added(name, table, rebased(str(table["base"]), profile))


def _constants(table: Mapping[str, Any]) -> dict[str, float]:
    """Constants in a table, in base units."""
    return {
        key: parse_quantity(str(text), UNITS[key])
        for key, text in table.items()
        if key in UNITS
    }


def general_host() -> HostFit:
    """Constants of hosts where no profile says them."""
    return load_profile(_GENERAL).host


def _host_fit(values: Mapping[str, Any]) -> HostFit:
    device, root, summed = (
        parse_quantity(str(values[key]), "B/s") for key in ("device", "root", "sum")
    )
    per_root = float(values["per_root"])
    return HostFit(device=device, root=root, per_root=per_root, sum=summed)


def _link_fits(table: Mapping[str, Any]) -> Iterator[tuple[str, LinkFit]]:
    """Fits of links and, by `LINK.PROTOCOL`, of their further protocols."""
    for link, values in table.items():
        yield link, _link_fit(values, str(values.get("protocol", "simple")))
        for protocol, fit in values.items():
            if isinstance(fit, Mapping):
                yield f"{link}.{protocol}", _link_fit(fit, protocol)


def _link_fit(values: Mapping[str, Any], protocol: str) -> LinkFit:
    options = {key: unit for key, unit in LINK_OPTIONS.items() if key in values}
    constants = {
        key: parse_quantity(str(values[key]), unit)
        for key, unit in {**LINK_UNITS, **options}.items()
    }
    algorithms = tuple(values.get("algorithms", ()))
    return LinkFit(protocol=protocol, algorithms=algorithms, **constants)
