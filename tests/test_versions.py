"""The pinned versions are ones that the package's own ranges admit."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[1]


def test_the_ranges_admit_every_pinned_version():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    ranges = {wish.name: wish.specifier for group in groups for wish in map(Requirement, group)}
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if line and line[0] != "#"]

    refused = [
        f"{pin} against {ranges[pin.name]}"
        for pin in pins
        if not ranges[pin.name].contains(str(pin.specifier).lstrip("="))
    ]

    assert pins
    assert not refused
