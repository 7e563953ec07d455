"""Mutation testing: count the mutants of the prediction code that the fast tests kill.

Each mutant replaces one arithmetic or comparison operator with another of its kind. One
instrumented run of the suite records which tests evaluate each operator. A mutant then runs only
those tests, up to a time budget, so the score is a lower bound on that of the whole suite.

All work happens in a copy of the checkout in FOLDER, and a second run resumes. With `--retry`, the
survivors face the given test files of the current checkout.
"""

import ast
import json
import os
import random
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from benchmarks import ROOT, build_parser

LAYERS = (
    "primitives",
    "formulas",
    "algorithms",
    "lowering",
    "timing",
    "engines",
    "memory",
    "prediction",
)
PREDICTION_PATH = ("models", *(f"simulator/{layer}" for layer in LAYERS))
ARITHMETIC = (ast.Add, ast.Sub, ast.Mult, ast.Div)
COMPARISONS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE, ast.Eq, ast.NotEq)
TEST_BUDGET_S = 20
TIMEOUT_S = 120

# The instrumented source calls `record`, and pytest loads the same module as a plugin.
RECORDER = """
import os

seen = set()

def log(*columns):
    if columns not in seen:
        seen.add(columns)
        with open({path!r}, "a") as file:
            file.write("\\t".join(map(str, columns)) + "\\n")

def record(index):
    log("hit", index, os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0])

def pytest_runtest_logreport(report):
    if "PYTEST_XDIST_WORKER" in os.environ and (report.when == "call" or report.failed):
        log(report.outcome, report.duration, report.nodeid)
"""


class Mutant(NamedTuple):
    """One replaced operator; `position` is its node's index in `ast.walk`."""

    path: str
    position: int
    operator: str
    description: str


def get_mutable_operator(node: ast.AST) -> type | None:
    """Return the type of a node's operator, if it is one that can be mutated."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ARITHMETIC):
        return type(node.op)
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], COMPARISONS):
        return type(node.ops[0])
    return None


def replace_operator(node: ast.AST, name: str) -> None:
    """Replace a node's operator with the `ast` class `name`."""
    if isinstance(node, ast.Compare):
        node.ops[0] = getattr(ast, name)()
    else:
        node.op = getattr(ast, name)()


def sample_mutants(tree: Path, seed: int, count: int) -> list[Mutant]:
    """Sample operators from the prediction code, each with a random replacement."""
    rng = random.Random(seed)
    sites = [
        (str(path.relative_to(tree)), position, node)
        for folder in PREDICTION_PATH
        for path in sorted((tree / folder).rglob("*.py"))
        for position, node in enumerate(ast.walk(ast.parse(path.read_text("utf-8"))))
        if get_mutable_operator(node)
    ]
    mutants = []
    for path, position, node in rng.sample(sites, count):
        original = get_mutable_operator(node)
        family = ARITHMETIC if original in ARITHMETIC else COMPARISONS
        name = rng.choice([other for other in family if other is not original]).__name__
        description = f"{path}:{node.lineno}: {original.__name__} -> {name} in {ast.unparse(node)}"
        mutants.append(Mutant(path, position, name, description))
    return mutants


def run_pytest(tree: Path, *arguments: str, timeout: float | None = None) -> int:
    """Run pytest on a copy of the checkout, and return its exit code."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tree / ".editable"), str(tree)])}
    environment |= {"OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}  # as in `make test`
    command = [sys.executable, "-m", "pytest", "-q", "--tb=no", *arguments]
    return subprocess.run(
        command, cwd=tree, env=environment, capture_output=True, timeout=timeout, check=False
    ).returncode


def record_coverage(tree: Path, mutants: list[Mutant], log: Path) -> None:
    """Run the fast suite once, and log which tests evaluate each mutant's operator."""
    with TemporaryDirectory() as folder:
        copy = shutil.copytree(tree, Path(folder, "tree"), symlinks=True)
        partial_log = log.with_suffix(".partial")
        partial_log.unlink(missing_ok=True)
        (copy / ".editable/recorder.py").write_text(RECORDER.format(path=str(partial_log)))
        for path in {mutant.path for mutant in mutants}:
            module = ast.parse((copy / path).read_text("utf-8"))
            nodes = list(ast.walk(module))
            for index, mutant in enumerate(mutants):
                if mutant.path == path:
                    node = nodes[mutant.position]
                    call = ast.parse(f"__import__('recorder').record({index})", mode="eval").body
                    node.left = ast.BoolOp(ast.Or(), [call, node.left])
            (copy / path).write_text(ast.unparse(module), "utf-8")
        run_pytest(
            copy, "-p", "recorder", "-n", "2", "--dist", "loadfile", "--tier", "quick", "tests"
        )
        partial_log.rename(log)


def select_tests(log: Path, count: int) -> list[list[str]]:
    """Return each mutant's tests: the quickest of every file first, within the time budget."""
    durations = {}
    tests_by_mutant = defaultdict(set)
    for line in log.read_text().splitlines():
        kind, value, test = line.split("\t", 2)
        if kind == "passed":
            durations[test] = float(value)
        elif kind == "hit":
            tests_by_mutant[int(value)].add(test)
    golden = {test for test in durations if test.startswith("tests/golden/")}
    selections = []
    for index in range(count):
        tests = tests_by_mutant[index] & durations.keys()
        # An operator that runs during collection affects tests that do not evaluate it again.
        if not tests or "" in tests_by_mutant[index]:
            tests |= golden
        time_by_file = Counter()
        time_up_to = {}
        for test in sorted(tests, key=lambda test: (durations[test], test)):
            time_by_file[test.partition("::")[0]] += durations[test]
            time_up_to[test] = time_by_file[test.partition("::")[0]]
        selected = []
        total = 0.0
        for test in sorted(tests, key=lambda test: (test not in golden, time_up_to[test], test)):
            total += durations[test]
            if total > TEST_BUDGET_S and selected:
                break
            selected.append(test)
        selections.append(selected)
    return selections


def is_killed(tree: Path, mutant: Mutant, tests: list[str]) -> bool:
    """Whether one of the tests fails or hangs with the mutation applied."""
    with TemporaryDirectory() as folder:
        copy = shutil.copytree(tree, Path(folder, "tree"), symlinks=True)
        module = ast.parse((copy / mutant.path).read_text("utf-8"))
        replace_operator(list(ast.walk(module))[mutant.position], mutant.operator)
        (copy / mutant.path).write_text(ast.unparse(module), "utf-8")
        arguments = Path(folder, "arguments")
        arguments.write_text("\n".join(tests))
        try:
            code = run_pytest(copy, "-x", f"@{arguments}", timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return True
        # A failed import is reported as a usage error. It counts only if the mutant caused it.
        if code == pytest.ExitCode.USAGE_ERROR:
            return run_pytest(tree, "--collect-only", f"@{arguments}") == pytest.ExitCode.OK
    return code in {pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED}


def main() -> None:
    """Run the mutants that have no result yet, and print the survivors."""
    parser = build_parser(__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--retry", nargs="+", metavar="TEST_FILE", default=[])
    options = parser.parse_args()
    folder = options.folder.resolve()
    checkout = folder / "tree"
    log = folder / "coverage.tsv"
    results = folder / "killed.json"
    if not checkout.exists():
        shutil.copytree(
            ROOT,
            checkout,
            symlinks=True,
            ignore=shutil.ignore_patterns(".venv", ".git", ".*_cache"),
        )
    mutants = sample_mutants(checkout, options.seed, options.count)
    if not log.exists():
        record_coverage(checkout, mutants, log)
    # Each mutant's copy then starts with the bytecode of the tests and the source.
    run_pytest(checkout, "--collect-only", "--tier", "quick", "tests")
    selections = select_tests(log, len(mutants))
    killed = json.loads(results.read_text()) if results.exists() else {}
    if options.retry:
        shutil.copytree(ROOT / "tests", checkout / "tests", dirs_exist_ok=True)
        if run_pytest(checkout, *options.retry):
            parser.error("the tests of --retry fail without a mutation")
        killed = {index: True for index in killed if killed[index]}
    pending = [index for index in range(len(mutants)) if str(index) not in killed]
    with ThreadPoolExecutor(2) as pool:
        outcomes = pool.map(
            lambda index: is_killed(checkout, mutants[index], options.retry or selections[index]),
            pending,
        )
        for index, outcome in zip(pending, outcomes, strict=True):
            killed[str(index)] = outcome
            results.write_text(json.dumps(killed))
            print(f"{len(killed)} of {len(mutants)}", end="\r", file=sys.stderr)
    for index, mutant in enumerate(mutants):
        if not killed[str(index)]:
            print(f"survived: {index}: {mutant.description}")
    print(f"{sum(killed.values())} of {len(mutants)} mutants killed")


if __name__ == "__main__":
    main()
