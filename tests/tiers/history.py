"""Read from git which shard has its turn, and which tests changed since the costs were stored.

The number of commits selects the shard, so a commit's failure repeats on every machine.
"""

import ast
import os
import subprocess
from pathlib import Path

import pytest

from tests.paths import ROOT
from tests.tiers.costs import COSTS_FILE, Case


def get_shard_number(num_shards):
    """Return the variable `SHARD`, or else the shard of this commit. The first shard is 1."""
    requested = os.environ.get("SHARD")
    if not requested:
        return count_commits() % num_shards + 1
    if not requested.isdecimal() or not 1 <= int(requested) <= num_shards:
        raise pytest.UsageError(f"SHARD is {requested!r}; use a number from 1 to {num_shards}")
    return int(requested)


def _run_git(*arguments):
    """Return the output of git, which is empty without git or without a repository."""
    # An archive may be unpacked inside another repository, which git would otherwise find.
    command = ["git", "--git-dir=.git", *arguments]
    try:
        return subprocess.check_output(
            command, cwd=ROOT, stderr=subprocess.DEVNULL, encoding="utf-8"
        )
    except (FileNotFoundError, subprocess.CalledProcessError):
        return ""


def count_commits():
    """Return the number of commits up to `HEAD`, or 0 if the checkout does not have them all."""
    if _run_git("rev-parse", "--is-shallow-repository").strip() != "false":
        return 0
    return int(_run_git("rev-list", "--count", "HEAD") or 0)


def find_base():
    """Return the commit that last stored costs, or a shallow clone's first, or "" without git."""
    return _run_git("log", "-1", "--format=%h", "--", COSTS_FILE).strip()


def find_touched_functions():
    """Return the test functions that differ between the base and the working tree."""
    base = find_base()
    if not base:
        return set()
    changed = _run_git("diff", "--name-only", "--no-renames", base, "--", "tests").splitlines()
    changed += _run_git("ls-files", "--others", "--exclude-standard", "tests").splitlines()
    old_paths = _run_git("ls-tree", "-r", "--name-only", base, "tests").splitlines()
    old_path_by_name = {Path(path).name: path for path in old_paths}
    touched = set()
    for path in map(ROOT.joinpath, changed):
        if not path.match("test_*.py") or not path.exists():
            continue
        old_source = ""
        if path.name in old_path_by_name:
            old_source = _run_git("show", f"{base}:{old_path_by_name[path.name]}")
        names = find_changed_names(old_source, path.read_text("utf-8"))
        touched |= {Case(path.name, name) for name in names if name.lower().startswith("test")}
    return touched


def find_changed_names(old_source, new_source):
    """Return a module's names that changed, or that use a constant, helper or fixture that did."""
    old = _parse_definitions(old_source)
    new = _parse_definitions(new_source)
    changed = {
        name for name in new if name not in old or ast.dump(old[name]) != ast.dump(new[name])
    }
    uses = {name: _find_names(definition) for name, definition in new.items()}
    while users := {name for name in new.keys() - changed if uses[name] & changed}:
        changed |= users
    return changed


def _parse_definitions(source):
    """Return the top-level statements that define or modify each name, as a module."""
    definitions = {}
    try:
        statements = ast.parse(source).body
    except SyntaxError:  # pytest reports it
        return definitions
    for statement in statements:
        if isinstance(statement, ast.FunctionDef | ast.ClassDef):
            names = {statement.name}
        elif isinstance(statement, ast.Assign):
            names = set().union(*map(_find_names, statement.targets))
        elif isinstance(statement, ast.AnnAssign | ast.AugAssign):
            names = _find_names(statement.target)
        else:  # a loop or call may modify any earlier name that it mentions
            names = _find_names(statement) & definitions.keys()
        for name in names:
            definitions.setdefault(name, ast.Module([], [])).body.append(statement)
    return definitions


def _find_names(tree):
    """Return the variables in a syntax tree, and its parameters, which may name fixtures."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Name):
            names.add(node.id)
        elif isinstance(node, ast.arg):
            names.add(node.arg)
    return names
