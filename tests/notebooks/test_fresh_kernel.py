"""A new user's first cells, and the recipes of the Python guide, work in a fresh kernel."""

import re
import shutil
import tomllib

import nbformat
import pytest
from nbclient import NotebookClient

from tests.paths import ROOT

SETUP = """
import rehearsal as rh
job = {
    "model": {"name": "llama3-8b"},
    "batch": {"global": 64},
    "cluster": {"gpu": "h100", "gpus_per_node": 8},
}
plan = rh.Plan.from_mapping(job)
"""
FIRST_CELLS = {
    "plot": "rh.simulate(plan).plot()",
    "plan": "plan",
    "constructor": "rh.Plan(**job)",
    "result": "rh.simulate(plan)",
    "short key": 'rh.scale(plan, {"nodes": [1, 2]})',
    "over": 'rh.search(plan, over={"cluster.device": ["h100", "b200"]})',
    "path": 'rh.scale("llama3-70b-64gpu.toml", {"cluster.nodes": [8, 16]})',
    "catalog": 'rh.catalog("devices")',
    "progress": """
from unittest.mock import patch
from rehearsal.simulator.process import progress
with patch.multiple(progress, _INITIAL_DELAY=0, _REFRESH_INTERVAL=0):
    rh.search(plan, over={"gpu": ["h100", "h200"]}, keep=["pp", "cp", "tp"])
""",
    "error": "plan.replace(nodse=2)",
    "inline backend": "%matplotlib inline\nrh.simulate(plan).plot()",
}
# Each is true after the recipe of the guide that assigns this name.
RECIPE_CHECKS = {
    "clusters": """
DAY = 86_400
assert len({row["cluster.device"] for row in clusters.rows}) == 6
cheapest = min(row["cost_usd"] for row in clusters.rows if row["duration_s"] <= 30 * DAY)
assert simulate(clusters.best).cost_usd < cheapest * (1 + 1e-6)
assert simulate(clusters.best).duration_s <= 30 * DAY
""",
    "networks": """
infiniband, ethernet = networks.rows
assert infiniband["duration_s"] < ethernet["duration_s"]
cost_ratio = 2.0 * ethernet["duration_s"] / (2.5 * infiniband["duration_s"])
assert abs(ethernet["cost_usd"] / infiniband["cost_usd"] / cost_ratio - 1) < 1e-6
""",
    "axes": """
dp, pp, diloco = axes.rows
assert diloco["step_time_s"] < min(dp["step_time_s"], pp["step_time_s"])
assert 100 * diloco["cross_site_bytes"] < dp["cross_site_bytes"]
""",
}


def run_cells(sources, folder):
    """Run cells in a new kernel, and return the outputs of each. Only a PlanError may be raised."""
    notebook = nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, sources)])
    resources = {"metadata": {"path": str(folder)}}
    NotebookClient(notebook, resources=resources, allow_error_names=["PlanError"]).execute()
    return [cell.outputs for cell in notebook.cells]


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("notebook")
    shutil.copy(ROOT / "plans" / "llama3-70b-64gpu.toml", folder)
    return dict(
        zip(FIRST_CELLS, run_cells([SETUP, *FIRST_CELLS.values()], folder)[1:], strict=True)
    )


def test_first_cells_give_readable_results(outputs):
    def shown(name):
        (data,) = (output.data for output in outputs[name] if "data" in output)
        return data

    assert "image/png" in shown("plot")
    assert "image/png" in shown("inline backend")
    text = shown("plan")["text/plain"]
    assert tomllib.loads(text)["cluster"] == {"device": "h100", "gpus_per_node": 8}
    assert len(text) < 200
    assert shown("constructor")["text/plain"] == text
    summary, _, details = shown("result")["text/html"].partition("<details>")
    assert "One step takes" in summary
    assert "part of the step" not in summary
    assert "Step time breakdown" in details
    for name in ("short key", "over", "path", "catalog"):
        assert "<table>" in shown(name)["text/html"]
    (error,) = outputs["error"]
    own_line, message = error.traceback
    assert "plan.replace(nodse=2)" in own_line
    assert "did you mean cluster.nodes?" in message
    bars = "".join(output.text for output in outputs["progress"])
    assert re.search(r"searching clusters: +50%\|.*\| 1/2 .*gpu = h200", bars)
    assert re.search(r"gpu = h100; best so far [^;]+ per step", bars)


@pytest.mark.parametrize("left_out", [(), ("clusters", "networks")], ids=["all", "quick"])
def test_recipes_answer_in_six_lines_each(tmp_path, left_out):
    page = (ROOT / "docs" / "questions.md").read_text("utf-8")
    setup, *recipes = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    assert max(len(recipe.splitlines()) for recipe in recipes) <= 6
    recipe_by_name = dict(zip(RECIPE_CHECKS, recipes, strict=True))
    names = [name for name in RECIPE_CHECKS if name not in left_out]
    checks = "".join(map(RECIPE_CHECKS.get, names))
    cells = run_cells([setup, *map(recipe_by_name.get, names), checks], tmp_path)
    for cell_outputs in cells[1:-1]:
        assert any(output.get("name") != "stderr" for output in cell_outputs)
    assert not any(output.output_type == "error" for cell in cells for output in cell)
