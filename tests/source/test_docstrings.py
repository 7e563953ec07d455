"""Cost formulas document their assumptions and sources, and have doctests."""

import doctest
import importlib
import inspect
import pkgutil
import re
from typing import get_type_hints

import pytest

import rehearsal.simulator.formulas
from rehearsal.units import Bytes, Seconds

REQUIRED_SECTIONS = ("Assumes", "Source")


def formula_modules():
    """Import the cost formula modules, except for the NumPy wrappers."""
    names = [
        module_info.name
        for module_info in pkgutil.iter_modules(rehearsal.simulator.formulas.__path__)
    ]
    names.remove("scalar_or_array")
    return [importlib.import_module(f"rehearsal.simulator.formulas.{name}") for name in names]


def public_functions(module):
    return [
        function
        for name, function in inspect.getmembers(module, inspect.isfunction)
        if not name.startswith("_") and function.__module__ == module.__name__
    ]


MODULES = formula_modules()
FUNCTIONS = [function for module in MODULES for function in public_functions(module)]


def missing_documentation(function):
    """Return what is missing from a formula's docstring and annotations."""
    text = inspect.getdoc(function) or ""
    missing = [
        section
        for section in REQUIRED_SECTIONS
        if not re.search(rf"^{section}: \S", text, re.MULTILINE)
    ]
    type_hints = get_type_hints(function)
    annotated_hints = get_type_hints(function, include_extras=True)
    for name in (*inspect.signature(function).parameters, "return"):
        if name not in type_hints:
            missing.append(f"an annotation of {name}")
        elif type_hints[name] is float and not hasattr(annotated_hints[name], "__metadata__"):
            missing.append(f"a unit of {name}")
    return missing


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda f: f.__name__)
def test_formula_documents_assumptions_source_and_units(function):
    assert missing_documentation(function) == []


def undocumented(size: Bytes, time: float, other) -> Seconds:
    """Return a guess."""
    return size * time * other


def test_docstring_check_reports_missing_sections_units_and_annotations():
    assert missing_documentation(undocumented) == [
        "Assumes",
        "Source",
        "a unit of time",
        "an annotation of other",
    ]


def test_formula_discovery_finds_at_least_six_functions():
    assert len(FUNCTIONS) >= 6


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_formula_module_has_doctests(module):
    assert any(test.examples for test in doctest.DocTestFinder().find(module))
