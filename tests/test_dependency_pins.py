"""The versions in constraints.txt satisfy the ranges in pyproject.toml."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).parents[1]


def test_pinned_versions_satisfy_the_declared_ranges():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    ranges = {
        requirement.name: requirement.specifier
        for group in groups
        for requirement in map(Requirement, group)
    }
    ranges["pip"] = SpecifierSet(">=22.3")  # the Makefile uses its option `--python`
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if line and line[0] != "#"]

    conflicts = [
        f"{pin} against {ranges[pin.name]}"
        for pin in pins
        if not ranges[pin.name].contains(str(pin.specifier).lstrip("="))
    ]

    assert pins
    assert not conflicts
