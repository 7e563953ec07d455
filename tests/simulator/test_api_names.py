"""The names that notebooks import: there, typed, and loaded only when used."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import rehearsal

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("name", rehearsal.__all__)
def test_every_public_name_is_the_one_where_it_lives(name):
    value = getattr(rehearsal, name)
    home = import_module(value.__module__)
    assert getattr(home, name) is value
    assert value.__doc__


def test_public_names_are_sorted_and_offered_by_completion():
    assert rehearsal.__all__ == sorted(rehearsal.__all__)
    assert set(rehearsal.__all__) <= set(dir(rehearsal))


def test_a_name_that_is_none_is_an_attribute_error():
    with pytest.raises(AttributeError, match="no attribute 'Pln'"):
        _ = rehearsal.Pln


def loaded_by(program: str) -> set[str]:
    script = f"import sys\n{program}\nprint(*{{n.partition('.')[0] for n in sys.modules}})"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return set(done.stdout.split())


def test_importing_the_package_loads_nothing_heavy():
    heavy = {"numpy", "scipy", "simpy", "networkx", "matplotlib", "pydantic", "click"}
    assert loaded_by("import rehearsal") & heavy == set()


def test_a_scaling_curve_needs_no_matplotlib():
    program = "from rehearsal import Plan, scale"
    assert loaded_by(program) & {"matplotlib", "pandas", "torch"} == set()
