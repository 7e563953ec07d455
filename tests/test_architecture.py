"""Imports run one way: models, topologies <- simulator <- calibration."""

import ast
import sys
from functools import cache
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[1]
MAY_IMPORT = {"models": "", "topologies": "", "simulator": "models topologies"}
MAY_IMPORT["calibration"] = "models topologies simulator"
OURS = set(MAY_IMPORT)
# The parts of simulator/, lowest first, as in docs/architecture.md.
LAYERS = [
    *("version", "errors", "process", "primitives", "cost_models", "planning"),
    *("lowering", "pricing", "engines", "prediction", "output", "api", "analyses"),
    *("interop", "cli"),
]
LATER = (ast.FunctionDef, ast.AsyncFunctionDef)

# Heavy things, and the only modules that may load them, wherever in the file.
HEAVY = {
    "torch": "calibration",
    "simpy": "simulator/engines simulator/prediction/runs calibration",
    "networkx": "topologies",
    "matplotlib": "simulator/output/plot simulator/analyses simulator/api.py",
    "pandas": "",
    "joblib": "simulator/prediction/sweeping",
    "click": "simulator/cli calibration",
    "pydantic": "topologies simulator/planning simulator/cli/schema.py"
    " simulator/prediction/collective_benchmark/plan.py"
    " simulator/prediction/similarity_search/plan.py",
}


def files_of(package):
    return sorted((ROOT / package).rglob("*.py"))


def name_of(path):
    """The dotted name of a module; a package goes by its own name."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def imports_of(source, *, at_load_only=False):
    """The top-level packages that a file imports, in any statement of it.

    Imports for type checkers are not counted as run at load, nor are those in
    functions.
    """
    modules = modules_of(source, at_load_only=at_load_only)
    return {name.partition(".")[0] for name in modules}


@cache
def modules_of(source, *, at_load_only=False):
    """The same with full names and all their parents."""
    return {
        ".".join(name.split(".")[: depth + 1])
        for node in _statements(parse(source), at_load_only=at_load_only)
        for name in _names(node)
        for depth in range(name.count(".") + 1)
    }


def _names(node):
    # What a statement imports; ours by the names of their folders.
    names = []
    if isinstance(node, ast.Import):
        names = [alias.name for alias in node.names]
    elif isinstance(node, ast.ImportFrom) and node.level == 0:
        names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    return [name.removeprefix("rehearsal.") for name in names]


def _statements(node, *, at_load_only, typing=True):
    for child in ast.iter_child_nodes(node):
        test = child.test if isinstance(child, ast.If) else None
        is_typing = isinstance(test, ast.Name) and test.id == "TYPE_CHECKING"
        if isinstance(child, ast.expr) or (at_load_only and isinstance(child, LATER)):
            continue
        if is_typing and (at_load_only or not typing):
            continue
        yield child
        yield from _statements(child, at_load_only=at_load_only, typing=typing)


parse = cache(ast.parse)


@cache
def read(path):
    return path.read_text(encoding="utf-8")


@pytest.mark.parametrize("package", sorted(OURS))
def test_imports_run_one_way(package):
    allowed = {package, *MAY_IMPORT[package].split()}
    for path in files_of(package):
        reversed_ = (imports_of(read(path)) & OURS) - allowed
        assert not reversed_, f"{path.relative_to(ROOT)} imports {sorted(reversed_)}"


@cache
def modules():
    return {name_of(path): path for package in OURS for path in files_of(package)}


def imported_modules(source):
    """Our modules that a file names in imports that run, also inside functions."""
    found = set()
    for node in _statements(parse(source), at_load_only=False, typing=False):
        names = _names(node)
        if isinstance(node, ast.ImportFrom) and set(names[1:]) <= set(modules()):
            names = names[1:]  # `from package import module`
        found.update(name for name in names if name in modules())
    return found


@cache
def import_graph():
    return nx.DiGraph({name: imported_modules(read(path)) for name, path in modules().items()})


def test_files_do_not_import_each_other_in_a_cycle():
    """The exception: validating a plan loads the plans of its background jobs."""
    graph = import_graph().copy()
    graph.remove_edge("simulator.planning.rules.background", "simulator.planning.plan")
    graph.remove_edge("simulator.planning.rules.background", "simulator.planning.text.reading")
    components = nx.strongly_connected_components(graph)
    assert [sorted(files) for files in components if len(files) > 1] == []


def layer_of(module):
    return module.split(".")[1] if module.startswith("simulator.") else None


def test_every_part_of_the_simulator_is_a_layer():
    assert {layer_of(name) for name in modules()} == {*LAYERS, None}


def test_a_layer_imports_only_the_layers_below_it():
    upward = [
        f"{module} imports {imported}"
        for module, imported in import_graph().edges
        if layer_of(module)
        and layer_of(imported)
        and LAYERS.index(layer_of(imported)) > LAYERS.index(layer_of(module))
    ]
    assert upward == []


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("import rehearsal.models.mlp", {"models.mlp"}),
        ("from rehearsal.models import mlp", {"models.mlp"}),
        ("from rehearsal.models.mlp import mlp", {"models.mlp"}),
        ("def f():\n    from rehearsal.models.mlp import mlp", {"models.mlp"}),
        ("if TYPE_CHECKING:\n    from rehearsal.models.mlp import mlp", set()),
        ("import numpy", set()),
    ],
)
def test_the_graph_has_the_imports_that_run(source, found):
    assert imported_modules(source) == found


@pytest.mark.parametrize("package", sorted(OURS))
def test_no_relative_imports(package):
    for path in files_of(package):
        for node in _statements(parse(read(path)), at_load_only=False):
            level = getattr(node, "level", 0) if isinstance(node, ast.ImportFrom) else 0
            assert level == 0, f"{path.relative_to(ROOT)}:{node.lineno}"


@pytest.mark.parametrize("heavy", sorted(HEAVY))
def test_heavy_packages_stay_where_they_are_needed(heavy):
    places = [ROOT / place for place in HEAVY[heavy].split()]
    for package in OURS:
        for path in files_of(package):
            if heavy in imports_of(read(path)):
                is_allowed = any(path.is_relative_to(place) for place in places)
                assert is_allowed, f"{path.relative_to(ROOT)} imports {heavy}"


def test_drawing_is_not_loaded_before_something_is_drawn():
    """Modules that load matplotlib are loaded by each other, and inside functions."""
    loads = {
        name_of(path): modules_of(read(path), at_load_only=True) for path in files_of("simulator")
    }
    drawing = {name for name, modules in loads.items() if "matplotlib" in modules}
    drawing.add("simulator.output.plot")  # its modules draw, and importing one imports it
    for name in set(loads) - drawing:
        assert not loads[name] & drawing, f"{name} loads {loads[name] & drawing}"


def test_calibration_is_loaded_by_name_when_it_is_asked_for():
    # `import_module("calibration...")` inside a function: a string, not an import.
    for path in files_of("simulator"):
        statements = _statements(parse(read(path)), at_load_only=True)
        names = [
            node.args[0].value
            for statement in statements
            if isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr)
            for node in ast.walk(statement)
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module")
        ]
        assert names == [], f"{path.relative_to(ROOT)} loads {names}"


def test_every_import_is_declared():
    """What is imported is ours, python's, or in pyproject.toml."""
    project = read(ROOT / "pyproject.toml").replace("-", "_")
    known = OURS | set(sys.stdlib_module_names) | {"old_names", "rehearsal"}
    known |= {"typing_extensions", "pydantic_core"}
    for package in sorted(OURS):
        for path in files_of(package):
            for name in imports_of(read(path)) - known:
                distribution = {"yaml": "pyyaml"}.get(name, name)
                declared = f'"{distribution}>=' in project
                assert declared, f"{path.relative_to(ROOT)} imports {name}"


@pytest.mark.parametrize(
    ("source", "found", "at_load"),
    [
        ("import torch.nn", {"torch"}, {"torch"}),
        ("from torch import nn", {"torch"}, {"torch"}),
        ("def f():\n    import torch", {"torch"}, set()),
        ("class A:\n    import torch", {"torch"}, {"torch"}),
        ("try:\n    import torch\nexcept ImportError: pass", {"torch"}, {"torch"}),
        ("if TYPE_CHECKING:\n    import torch", {"torch"}, set()),
        ("from . import a", set(), set()),
        ("name = 'import torch'", set(), set()),
    ],
)
def test_the_walk_finds_imports(source, found, at_load):
    assert imports_of(source) == found
    assert imports_of(source, at_load_only=True) == at_load
