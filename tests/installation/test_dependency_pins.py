"""The ranges in pyproject.toml hold the versions of constraints.txt, and their ends are tested."""

import re
import tomllib
from collections import defaultdict
from itertools import chain

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from tests.installation.minimums import read_minimums
from tests.paths import ROOT


def test_pinned_versions_satisfy_the_declared_ranges():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    ranges = defaultdict(SpecifierSet)
    for requirement in map(Requirement, chain(*groups)):
        ranges[requirement.name] &= requirement.specifier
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


def test_oldest_environment_installs_every_declared_minimum():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = re.search(r"^ALL_EXTRAS := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1]
    pending, installed = [*project["dependencies"], f"rehearsal[{extras}]"], set()
    while pending:
        requirement = Requirement(pending.pop())
        installed.add(requirement.name)
        if requirement.name == "rehearsal":
            pending += chain(*(project["optional-dependencies"][e] for e in requirement.extras))
    assert {name for name, _ in read_minimums()} <= installed
