"""Each CLI command imports few slow-loading modules, to keep its start-up fast.

Any addition to these lists must be worth its milliseconds.
"""

import subprocess
import sys

import pytest

from tests.paths import ROOT

PLAN = str(ROOT / "plans" / "gpt-175b-512gpu.toml")

HEAVY_MODULES = {
    *("numpy", "scipy", "simpy", "networkx", "matplotlib", "pandas", "torch"),
    *("rich", "pydantic", "spanned_toml", "jsonschema", "calibration"),
    *("tomlkit", "tqdm", "platformdirs"),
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


def run_cli_and_list_imports(*arguments: str) -> tuple[int, set[str]]:
    program = PROGRAM.format(arguments=list(arguments))
    process = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False, cwd=ROOT
    )
    (line,) = [
        stderr_line
        for stderr_line in process.stderr.splitlines()
        if stderr_line.startswith("LOADED")
    ]
    _, exit_code, *modules = line.split()
    return int(exit_code), set(modules)


@pytest.mark.parametrize(
    "arguments",
    [("--help",), ("--version",), ("predict", "--help"), ("swep",), ("scale", "-h")],
    ids=" ".join,
)
def test_help_and_version_import_no_slow_loading_modules(arguments):
    _, modules = run_cli_and_list_imports(*arguments)
    assert modules & HEAVY_MODULES == set()


def test_check_command_imports_no_slow_loading_module_except_pydantic():
    code, modules = run_cli_and_list_imports("check", PLAN)
    assert code == 0
    assert modules & HEAVY_MODULES == {"pydantic"}


def test_check_command_imports_spanned_toml_to_locate_a_plan_error():
    code, modules = run_cli_and_list_imports("check", PLAN, "--set", "parallelism.tensr=4")
    assert code == 2
    assert modules & HEAVY_MODULES == {"pydantic", "spanned_toml"}


# Listing topologies is excluded, because it imports the NumPy-based generators.
@pytest.mark.parametrize("kind", ["models", "devices", "links"])
def test_list_command_imports_no_numeric_libraries(kind):
    code, modules = run_cli_and_list_imports("list", kind)
    assert code == 0
    assert modules & HEAVY_MODULES <= {"pydantic"}


def test_prediction_imports_no_slow_loading_modules_except_pydantic_and_simpy():
    code, modules = run_cli_and_list_imports(PLAN)
    assert code == 0
    assert modules & HEAVY_MODULES <= ALLOWED_IN_PREDICTION
