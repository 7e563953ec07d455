"""Limits on what each command imports, because every call pays for start-up.

Any addition to these lists must be worth its milliseconds.
"""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PLAN = str(ROOT / "plans" / "gpt-175b-512gpu.toml")

HEAVY_MODULES = {
    *("numpy", "scipy", "simpy", "networkx", "matplotlib", "pandas", "torch"),
    *("rich", "pydantic", "spanned_toml", "jsonschema", "calibration"),
}
# The only heavy modules that a prediction loads. Plots and errors load more.
ALLOWED_IN_PREDICTION = {"pydantic", "simpy"}
PROGRAM = """
import sys
from rehearsal.simulator.cli import main
try:
    main({arguments!r})
except SystemExit as end:
    code = end.code
names = [name.removeprefix('rehearsal.') for name in sys.modules]
loaded = {{name.partition('.')[0] for name in names}}
print('LOADED', code, *sorted(loaded), file=sys.stderr)
"""


def imported_by(*arguments: str) -> tuple[int, set[str]]:
    program = PROGRAM.format(arguments=list(arguments))
    process = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False, cwd=ROOT
    )
    (line,) = [
        stderr_line
        for stderr_line in process.stderr.splitlines()
        if stderr_line.startswith("LOADED")
    ]
    _, code, *modules = line.split()
    return int(code), set(modules)


@pytest.mark.parametrize(
    "arguments",
    [("--help",), ("--version",), ("predict", "--help"), ("swep",), ("scale", "-h")],
    ids=" ".join,
)
def test_help_imports_nothing_heavy(arguments):
    _, modules = imported_by(*arguments)
    assert modules & HEAVY_MODULES == set()


def test_check_imports_only_pydantic():
    code, modules = imported_by("check", PLAN)
    assert code == 0
    assert modules & HEAVY_MODULES == {"pydantic"}


def test_source_locations_are_imported_only_on_error():
    code, modules = imported_by("check", PLAN, "--set", "parallelism.tensr=4")
    assert code == 2
    assert modules & HEAVY_MODULES == {"pydantic", "spanned_toml"}


# Listing topologies is excluded, because it imports the NumPy-based generators.
@pytest.mark.parametrize("kind", ["models", "devices", "links"])
def test_list_imports_no_numeric_libraries(kind):
    code, modules = imported_by("list", kind)
    assert code == 0
    assert modules & HEAVY_MODULES <= {"pydantic"}


def test_a_plain_prediction_imports_nothing_heavy():
    code, modules = imported_by(PLAN)
    assert code == 0
    assert modules & HEAVY_MODULES <= ALLOWED_IN_PREDICTION
