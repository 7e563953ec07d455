"""Every name that a test or benchmark imports from the project exists.

Collection misses imports inside functions, in benchmarks, and in tests that need other libraries.
"""

import ast
from importlib import import_module
from importlib.util import find_spec

from tests.paths import ROOT

OWN_PACKAGES = ("rehearsal.", "tools.")


def list_imports(path):
    """Yield the module and name of each import from our own packages, at any depth."""
    statements = ast.parse(path.read_text("utf-8")).body
    for node in statements:
        if isinstance(node, ast.ImportFrom) and f"{node.module}.".startswith(OWN_PACKAGES):
            yield from ((node.module, alias.name) for alias in node.names)
        for field in ("body", "orelse", "handlers", "finalbody"):
            statements += getattr(node, field, ())


def is_importable(module_name, name):
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        return not f"{error.name}.".startswith(OWN_PACKAGES)  # a library may be an extra
    is_package = hasattr(module, "__path__")
    return hasattr(module, name) or bool(is_package and find_spec(f"{module_name}.{name}"))


def test_tests_and_benchmarks_import_only_names_that_exist():
    paths = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    missing = [
        f"{path.relative_to(ROOT)}: {module}.{name}"
        for path in paths
        for module, name in list_imports(path)
        if not is_importable(module, name)
    ]
    assert missing == []


def test_import_inside_a_function_is_checked(tmp_path):
    path = tmp_path / "helper.py"
    path.write_text("def run():\n    if True:\n        from rehearsal import Plan, removed\n")
    assert [is_importable(*each) for each in list_imports(path)] == [True, False]
