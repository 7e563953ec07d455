"""The public names of `rehearsal` exist, are documented and load lazily."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import rehearsal

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("name", rehearsal.__all__)
def test_public_name_is_reexported_from_its_module(name):
    value = getattr(rehearsal, name)
    defining_module = import_module(value.__module__)
    assert getattr(defining_module, name) is value
    assert value.__doc__


def test_public_names_are_sorted_and_listed_by_dir():
    assert rehearsal.__all__ == sorted(rehearsal.__all__)
    assert set(rehearsal.__all__) <= set(dir(rehearsal))


def test_unknown_package_attribute_raises_attribute_error():
    with pytest.raises(AttributeError, match="no attribute 'Pln'"):
        _ = rehearsal.Pln


def imported_packages(program: str) -> set[str]:
    script = f"import sys\n{program}\nprint(*{{n.partition('.')[0] for n in sys.modules}})"
    process = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return set(process.stdout.split())


def test_package_import_loads_no_heavy_dependency():
    heavy_packages = {"numpy", "scipy", "simpy", "networkx", "matplotlib", "pydantic", "click"}
    assert imported_packages("import rehearsal") & heavy_packages == set()


def test_importing_scale_does_not_load_matplotlib():
    program = "from rehearsal import Plan, scale"
    assert imported_packages(program) & {"matplotlib", "pandas", "torch"} == set()
