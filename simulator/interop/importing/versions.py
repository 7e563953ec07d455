"""Find which releases of a package a job may run, from its install commands and its output."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS
from rehearsal.simulator.planning.libraries.tool_record import Tool

Version = tuple[int, ...]
STACKED_EXPERTS_SINCE = (5,)
"""The release of transformers that stacks the experts of a layer, and runs a grouped GEMM."""
_UNRELEASED: Version = (sys.maxsize,)
_NUMBER = r"\d{1,6}(?:\.\d{1,6}){0,2}"
_RELEASE = r"\d{1,6}(?:\.\d{1,6}){1,2}"
_SPECIFIER = re.compile(rf"([=~<>!]=|[=<>]) ?({_NUMBER})(\.\*)?")


class Releases(NamedTuple):
    """The releases of a package from `first` up to, but not including, `end`."""

    first: Version = ()
    end: Version = _UNRELEASED

    def overlaps(self, other: Releases) -> bool:
        """Return whether a release is in both ranges."""
        return max(self.first, other.first) < min(self.end, other.end)

    def narrow(self, other: Releases) -> Releases:
        """Return the releases in both ranges. If there is none, this range takes precedence."""
        if not self.overlaps(other):
            return self
        return Releases(max(self.first, other.first), min(self.end, other.end))


def find_releases(package: str, files: JobFiles, launch: LaunchCommand | None) -> Releases:
    """Return the releases that a job's log shows, or else those that its script installs last."""
    name = rf"(?<![a-z\d_]){re.escape(package)}"
    printed = rf"(?i){name}(?:[ _]version|\.__version__)?[-\"'`:= ]{{1,60}}v?({_RELEASE})"
    version = files.printed.model_config.get(f"{package}_version")
    log = files.get("log")
    if match := re.search(printed, f"{package} {version}\n{log.text if log else ''}"):
        return parse_specifiers(f"=={match[1]}")
    releases = Releases()
    for line in _iter_install_lines(files, launch):
        requirement = rf"(?<![\w.-]){name}(?:\[[\w, -]*\])? ?((?:[=~<>!]=? ?\d[\w.*]*(?:, ?)?)+)"
        tag = re.search(rf"/{name}(?:\.git)?@v?({_RELEASE})", line)
        if line.startswith("git clone") and re.search(rf"/{name}(\.git)?( |$)", line):
            tag = re.search(rf" (?:-b|--branch)[ =]v?({_RELEASE})", line)
        if match := re.search(requirement, line):
            releases = parse_specifiers(match[1])
        elif tag:
            releases = parse_specifiers(f"=={tag[1]}")
    return releases


def select_library_release(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Replace the job's library by its successor if the job is known to run a later release."""
    library = LIBRARIES.get(str(builder.values.get("training.library")))
    successor = library.successor if library else None
    if successor and find_releases(successor.package, files, launch).first >= successor.since:
        builder.set("training.library", successor.name)


def find_tool_releases(
    tool: Tool, files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> Releases:
    """Return the releases of a tool that a job may run. The user's `training.tool` decides."""
    releases = find_releases(tool.family, files, launch)
    chosen = builder.values.get("training.tool") if "training.tool" in builder.user_keys else None
    ranges = (described for record, described in _iter_records(tool) if record.name == chosen)
    return next(ranges, Releases()).narrow(releases)


def list_records(tool: Tool, releases: Releases) -> list[Tool]:
    """Return the records of a tool that describe any of these releases, the newest first."""
    return [record for record, span in _iter_records(tool) if span.overlaps(releases)][::-1]


def _iter_records(tool: Tool) -> Iterator[tuple[Tool, Releases]]:
    records = {t.superseded_in or _UNRELEASED: t for t in TOOLS.values() if t.family == tool.family}
    for first, end in pairwise([(), *sorted(records)]):
        yield records[end], Releases(first, end)


def _iter_install_lines(files: JobFiles, launch: LaunchCommand | None) -> Iterator[str]:
    """Yield a script's commands that install packages, and the requirements files they name."""
    if launch is None:
        return
    for words in launch.script_commands:
        if {"install", "clone", "add", "--with"}.isdisjoint(words) or words[0] == "echo":
            continue
        for option, name in pairwise(words):
            if option in {"-r", "--requirement"}:
                text = files.written_files.get(name) or files.read_sourced_script(name) or ""
                yield from (line.partition("#")[0] for line in text.splitlines())
        yield " ".join(words)


def parse_specifiers(text: str) -> Releases:
    """Return the releases that pip's version specifiers allow.

    >>> parse_specifiers(">=4.50,<5.0"), parse_specifiers("==0.9")
    (Releases(first=(4, 50), end=(5,)), Releases(first=(0, 9), end=(0, 9, 1)))
    """
    releases = Releases()
    for operator, number, wildcard in _SPECIFIER.findall(text):
        parts = tuple(map(int, number.split(".")))
        # Without trailing zeros, tuples compare as versions do.
        version = tuple(map(int, re.sub(r"(\.0+)+$", "", number).split(".")))
        following = _increment(parts if wildcard or operator == "=" else (*parts, 0, 0)[:3])
        ranges = {
            "==": Releases(version, following),
            "=": Releases(version, following),  # conda
            "~=": Releases(version, _increment(parts[:-1] or parts)),
            ">=": Releases(version),
            ">": Releases(following),
            "<=": Releases(end=following),
            "<": Releases(end=version),
        }
        releases = releases.narrow(ranges.get(operator, releases))
    return releases


def _increment(version: Version) -> Version:
    return (*version[:-1], version[-1] + 1)
