"""Every use of a private name of torch or transformers, and the releases on which they are tested.

Private names change without notice, so no other module may use one. To support a new release, raise
`TESTED_RELEASES`, run `make test-cuda`, and put the differences here.

Start with `torch_api.py`. `pipelining.py` covers torch's pipeline runtime, and
`transformers_api.py` covers transformers and accelerate.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata

from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.simulator.errors import RehearsalError

TESTED_RELEASES = {"torch": ("2.11", "2.16"), "transformers": ("5.0", "5.27")}
"""The oldest and the newest release of each library that the tests run on."""


def parse_release(version: str) -> tuple[int, ...]:
    """Return the major and minor number, so that a nightly build counts as its release."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def describe_untested(*packages: str) -> str:
    """Return a line for each installed package whose release is outside the tested range."""
    lines = []
    for package in packages:
        oldest, newest = TESTED_RELEASES[package]
        for distribution in metadata.distributions(name=package):
            release = parse_release(distribution.version)
            if not parse_release(oldest) <= release <= parse_release(newest):
                lines.append(
                    f"{package} {distribution.version} is outside the tested range, {oldest} to"
                    f" {newest}; try pip install '{package}=={newest}.*'"
                )
            break  # later ones are hidden by this one
    return "\n".join(lines)


@contextmanager
def name_untested_releases(*packages: str) -> Iterator[None]:
    """Add the tested range to a failure, if one of the packages is outside it.

    Errors in the user's input, and those of files, do not depend on a library and pass unchanged.
    """
    try:
        yield
    except (OSError, MemoryError):
        raise
    except RehearsalError as error:
        is_from_library = isinstance(error, ExecutionError) or error.__cause__ is not None
        if is_from_library and (note := describe_untested(*packages)):
            error.args = (f"{error}\n{note}",)
        raise
    except Exception as error:
        if note := describe_untested(*packages):
            raise ExecutionError(f"{type(error).__name__}: {error}\n{note}") from error
        raise
