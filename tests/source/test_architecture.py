"""Imports follow the layers: parsing <- models, topologies <- simulator <- calibration <- tools."""

import ast
import re
import sys
from functools import cache

import networkx as nx
import pytest

from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from tests.paths import ROOT

ALLOWED_IMPORTS = {
    "parsing": "",
    "models": "parsing",
    "topologies": "parsing",
    "simulator": "parsing models topologies",
    "calibration": "parsing models topologies simulator",
}
PROJECT_PACKAGES = set(ALLOWED_IMPORTS)
# The parts of simulator/, lowest first, as in docs/architecture.md.
LAYERS = [
    *("version", "errors", "findings", "key_aliases", "process", "primitives", "formulas"),
    *("algorithms", "profiles", "planning", "lowering", "timing", "engines", "memory"),
    *("prediction", "output", "api", "analyses", "interop", "cli"),
]
FUNCTION_NODES = (ast.FunctionDef, ast.AsyncFunctionDef)

# Heavy dependencies, and the only paths that may import them.
HEAVY_DEPENDENCIES = {
    "torch": "calibration tools",
    "simpy": "simulator/engines simulator/prediction/workers calibration",
    "networkx": "topologies simulator/planning/network/neighbor_graphs.py",
    "matplotlib": "simulator/output/plot simulator/analyses simulator/api.py"
    " calibration/backend/entry_points.py calibration/backend/validating/sweep_plot.py",
    "pandas": "",
    "ipywidgets": "simulator/analyses/exploring/panel.py",
    "joblib": "simulator/prediction/sweeping",
    "click": "simulator/cli calibration tools",
    "pydantic": "rehearsal/parsing topologies calibration simulator/profiles"
    " tools simulator/planning"
    " simulator/cli/plan_json_schema.py simulator/prediction/collective_benchmark/plan.py"
    " simulator/prediction/similarity_search/plan.py",
}


def package_files(package):
    folder = ROOT / "rehearsal" / package if package == "parsing" else ROOT / package
    return sorted(folder.rglob("*.py"))


def module_name(path):
    """Return the dotted name of a module or package."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts).removeprefix("rehearsal.").removesuffix(".__init__")


def top_level_imports(source, *, at_load_only=False):
    """Return the top-level packages that a source file imports.

    `at_load_only` excludes imports in functions and under `TYPE_CHECKING`.
    """
    modules = imports_with_parents(source, at_load_only=at_load_only)
    return {name.partition(".")[0] for name in modules}


@pytest.fixture(autouse=True, scope="module")
def _read_all_imports():
    """Fill the caches here, so that their cost counts as shared and not as the first test's."""
    import_graph()


@cache
def imports_with_parents(source, *, at_load_only=False):
    """Return the full names of all imports, and of their parent packages."""
    return {
        ".".join(name.split(".")[: depth + 1])
        for node in _iter_statements(parse(source), at_load_only=at_load_only)
        for name in _imported_names(node)
        for depth in range(name.count(".") + 1)
    }


def _imported_names(node):
    # Project modules are named without the `rehearsal.` prefix.
    names = []
    if isinstance(node, ast.Import):
        names = [alias.name for alias in node.names]
    elif isinstance(node, ast.ImportFrom) and node.level == 0:
        names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    return [name.removeprefix("rehearsal.") for name in names]


def _iter_statements(node, *, at_load_only):
    for child in ast.iter_child_nodes(node):
        test = child.test if isinstance(child, ast.If) else None
        is_typing = isinstance(test, ast.Name) and test.id == "TYPE_CHECKING"
        if isinstance(child, ast.expr) or (at_load_only and isinstance(child, FUNCTION_NODES)):
            continue
        if is_typing and at_load_only:
            continue
        yield child
        yield from _iter_statements(child, at_load_only=at_load_only)


parse = cache(ast.parse)


@cache
def read_source(path):
    return path.read_text(encoding="utf-8")


@pytest.mark.parametrize("package", sorted(PROJECT_PACKAGES))
def test_packages_import_only_lower_packages(package):
    allowed = {package, *ALLOWED_IMPORTS[package].split()}
    for path in package_files(package):
        forbidden = (top_level_imports(read_source(path)) & PROJECT_PACKAGES) - allowed
        assert not forbidden, f"{path.relative_to(ROOT)} imports {sorted(forbidden)}"


@cache
def project_modules():
    return {
        module_name(path): path for package in PROJECT_PACKAGES for path in package_files(package)
    }


def imported_modules(source):
    """Return the project modules imported anywhere, also in functions or only for type checkers."""
    imported = set()
    for node in _iter_statements(parse(source), at_load_only=False):
        names = _imported_names(node)
        if isinstance(node, ast.ImportFrom) and set(names[1:]) <= set(project_modules()):
            names = names[1:]  # `from package import module`
        imported.update(name for name in names if name in project_modules())
    return imported


@cache
def import_graph():
    return nx.DiGraph(
        {name: imported_modules(read_source(path)) for name, path in project_modules().items()}
    )


def test_files_do_not_import_each_other_in_a_cycle():
    components = nx.strongly_connected_components(import_graph())
    assert [sorted(files) for files in components if len(files) > 1] == []


def test_package_docstrings_name_only_files_and_folders_that_exist():
    missing = {}
    for path in project_modules().values():
        if path.name != "__init__.py":
            continue
        # A name may be relative to the package, or to any folder above it.
        folders = [folder for folder in path.parents if folder.is_relative_to(ROOT)]
        docstring = ast.get_docstring(parse(read_source(path)))
        for name in re.findall(r"`([\w/]+(?:\.py|/))`", docstring):
            if not any((folder / name).exists() for folder in folders):
                missing[name] = module_name(path)
    assert missing == {}


def test_each_folder_of_tests_has_the_name_of_its_package():
    exceptions = {"against_torch"}
    folders = {
        path.parent.relative_to(ROOT / "tests")
        for package in PROJECT_PACKAGES - {"parsing"}
        for path in (ROOT / "tests" / package).rglob("test_*.py")
    }
    assert {folder.name for folder in folders if not (ROOT / folder).is_dir()} == exceptions


def get_layer(module):
    return module.split(".")[1] if module.startswith("simulator.") else None


def test_every_simulator_module_belongs_to_an_architecture_layer():
    assert {get_layer(name) for name in project_modules()} == {*LAYERS, None}


def test_simulator_layers_import_only_lower_architecture_layers():
    upward = [
        f"{module} imports {imported}"
        for module, imported in import_graph().edges
        if get_layer(module)
        and get_layer(imported)
        and LAYERS.index(get_layer(imported)) > LAYERS.index(get_layer(module))
    ]
    assert upward == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import rehearsal.models.model", {"models.model"}),
        ("from rehearsal.models import model", {"models.model"}),
        ("from rehearsal.models.model import Model", {"models.model"}),
        ("def f():\n    from rehearsal.models.model import Model", {"models.model"}),
        ("if TYPE_CHECKING:\n    from rehearsal.models.model import Model", {"models.model"}),
        ("import numpy", set()),
    ],
)
def test_import_graph_counts_every_import(source, expected):
    assert imported_modules(source) == expected


@pytest.mark.parametrize("package", sorted(PROJECT_PACKAGES))
def test_no_relative_imports(package):
    for path in package_files(package):
        for node in _iter_statements(parse(read_source(path)), at_load_only=False):
            level = getattr(node, "level", 0) if isinstance(node, ast.ImportFrom) else 0
            assert level == 0, f"{path.relative_to(ROOT)}:{node.lineno}"


@pytest.mark.parametrize("dependency", sorted(HEAVY_DEPENDENCIES))
def test_heavy_dependencies_are_imported_only_where_allowed(dependency):
    allowed_paths = [ROOT / allowed_path for allowed_path in HEAVY_DEPENDENCIES[dependency].split()]
    for package in PROJECT_PACKAGES:
        for path in package_files(package):
            if dependency in top_level_imports(read_source(path)):
                is_allowed = any(
                    path.is_relative_to(allowed_path) for allowed_path in allowed_paths
                )
                assert is_allowed, f"{path.relative_to(ROOT)} imports {dependency}"


def test_matplotlib_is_imported_lazily():
    """Only plotting modules may import plotting modules at load time."""
    imports_by_module = {
        module_name(path): imports_with_parents(read_source(path), at_load_only=True)
        for path in package_files("simulator")
    }
    plotting_modules = {
        name for name, modules in imports_by_module.items() if "matplotlib" in modules
    }
    for name in set(imports_by_module) - plotting_modules:
        assert not imports_by_module[name] & plotting_modules, (
            f"{name} loads {imports_by_module[name] & plotting_modules}"
        )


def test_simulator_imports_calibration_lazily():
    # `import_module("calibration...")` inside a function: a string, not an import.
    for path in package_files("simulator"):
        statements = _iter_statements(parse(read_source(path)), at_load_only=True)
        names = [
            ast.unparse(node.args[0])
            for statement in statements
            if isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr)
            for node in ast.walk(statement)
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module")
        ]
        assert "calibration" not in str(names), f"{path.relative_to(ROOT)} loads {names}"


def iter_library_name_tests(source):
    """Yield the expressions that tell libraries or frameworks apart by name."""
    # These two also name a value of `model.kernels` and an MoE router.
    names = set(LIBRARIES) - {"unsloth", "torchtitan"}
    for node in ast.walk(parse(source)):
        match node:
            case ast.Constant(str(text)) if text in names:
                yield repr(text)
            case ast.Attribute(attr="framework"):
                yield ast.unparse(node)
            case ast.Compare(ast.Attribute(attr="library"), _, [ast.Constant(str()) | ast.Set()]):
                yield ast.unparse(node)
            case ast.Attribute(value, "startswith") if "library" in ast.unparse(value):
                yield ast.unparse(node)


def test_prediction_code_does_not_know_a_library_by_name():
    layers = ("profiles", "lowering", "timing", "engines", "memory", "prediction", "analyses")
    folders = ("topologies", "models", *(f"simulator/{layer}" for layer in layers))
    found = [
        f"{path.relative_to(ROOT)}: {expression}"
        for folder in folders
        for path in package_files(folder)
        for expression in iter_library_name_tests(read_source(path))
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        'library in {"hf-ddp"}',
        'training.library == "torchtitan"',
        'training.framework != "torch"',
        'str(training.library).startswith("hf-")',
    ],
)
def test_name_scanner_finds_each_way_to_test_a_name(source):
    assert list(iter_library_name_tests(source))


def test_every_import_is_a_declared_dependency():
    """Every import is from the project, the standard library or pyproject.toml."""
    project = read_source(ROOT / "pyproject.toml").replace("-", "_")
    builtin_names = PROJECT_PACKAGES | set(sys.stdlib_module_names) | {"rehearsal", "units"}
    builtin_names |= {"typing_extensions", "pydantic_core"}
    for package in sorted(PROJECT_PACKAGES):
        for path in package_files(package):
            for name in top_level_imports(read_source(path)) - builtin_names:
                distribution = {"yaml": "pyyaml"}.get(name, name)
                declared = f'"{distribution}>=' in project
                assert declared, f"{path.relative_to(ROOT)} imports {name}"


@pytest.mark.parametrize(
    ("source", "expected", "expected_at_load"),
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
def test_import_scanner_distinguishes_load_time_imports(source, expected, expected_at_load):
    assert top_level_imports(source) == expected
    assert top_level_imports(source, at_load_only=True) == expected_at_load


# `freeze_plan` skips the automatic defaults, so each caller must already have made those choices.
FREEZE_PLAN_CALLERS = {
    "simulator.prediction.resolve",
    "simulator.prediction.variant_ranking",
    "simulator.prediction.step.unequal_nodes",
    "simulator.prediction.oom_remedies",
    "simulator.prediction.sweeping.point_ranges",
    "simulator.analyses.scaling.scaling_findings",
    "simulator.analyses.scaling.differing_defaults",
    "simulator.analyses.scaling.thresholds.sweeps",
    "simulator.analyses.one_node_baseline",
    "simulator.analyses.table_assumptions",
    "simulator.analyses.search.saver_search",
    *(
        f"simulator.analyses.search.{name}"
        for name in ("search_input", "layout_estimator", "parallel_layout")
    ),
    "simulator.interop.importing.importer",
    "simulator.output.html_page.what_if_sliders",
    "simulator.prediction.assumptions.transport_limits",
    "simulator.analyses.point_unknowns",
    "simulator.analyses.offers.break_even",
    "simulator.analyses.plan_lists",  # no automatic choice changes the model or the run's length
    "simulator.analyses.search.layout_evaluation",  # no automatic choice changes the kernel
    "calibration.from_training.probe_plans",
    "calibration.backend.validating.dry_run",
    "calibration.backend.plan_support.plan_as_run",
    "calibration.backend.shrinking.shrink_plan",
}


def importers_of(name):
    return {
        module
        for module, path in project_modules().items()
        if name in imports_with_parents(read_source(path))
    }


def test_only_allowlisted_modules_import_freeze_plan():
    assert importers_of("simulator.prediction.freeze.freeze_plan") == FREEZE_PLAN_CALLERS


def test_lowering_cost_model_and_engine_modules_do_not_import_the_unresolved_plan():
    layers = ("lowering", "formulas", "algorithms", "timing", "engines", "memory")
    prefixes = tuple(f"simulator.{layer}." for layer in layers)
    importers = importers_of("simulator.planning.plan.Plan")
    # Building the profile is a part of resolving.
    assert {name for name in importers if name.startswith(prefixes)} == {
        "simulator.timing.plan_profile",
        "simulator.timing.attention_choice",
        "simulator.timing.scheduled_plan",  # only returns it, as the public `Result.job.plan`
    }
