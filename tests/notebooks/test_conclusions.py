"""Run each notebook in a kernel, and check its conclusion against its variables."""

from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

ROOT = Path(__file__).parents[2]
CHECK = """
import runpy
runpy.run_path({file!r})["check_conclusion"]({name!r}, globals())
"""


@pytest.mark.parametrize("path", sorted(ROOT.glob("notebooks/*.ipynb")), ids=lambda path: path.stem)
def test_notebook_runs_and_its_conclusion_holds(path, tmp_path):
    notebook = nbformat.read(path, as_version=4)
    check = CHECK.format(file=str(Path(__file__).with_name("conclusions.py")), name=path.stem)
    notebook.cells.append(nbformat.v4.new_code_cell(check))
    NotebookClient(notebook, resources={"metadata": {"path": str(tmp_path)}}).execute()
    assert notebook.cells[-1].execution_count
