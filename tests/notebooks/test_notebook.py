"""Static checks of the stored notebooks. Those in tests/notebooks run them."""

import json
import re
from pathlib import Path

import pytest

from tests.paths import ROOT

NOTEBOOKS = sorted((ROOT / "notebooks").glob("*.ipynb"))


def read_cells(path: Path, kind: str) -> list[dict]:
    notebook = json.loads(path.read_text(encoding="utf-8"))
    return [cell for cell in notebook["cells"] if cell["cell_type"] == kind]


def test_quickstart_notebook_exists():
    assert "quickstart" in [path.stem for path in NOTEBOOKS]


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_is_fully_executed_without_errors_and_below_200_kb(path):
    """`make notebooks` regenerates the stored outputs."""
    cells = read_cells(path, "code")
    assert [cell["execution_count"] for cell in cells] == [*range(1, len(cells) + 1)]
    outputs = [output for cell in cells for output in cell["outputs"]]
    assert outputs
    assert not any(output["output_type"] == "error" for output in outputs)
    assert path.stat().st_size < 200_000


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_outputs_have_no_local_paths_or_timestamps(path):
    for cell in read_cells(path, "code"):
        assert "execution" not in cell["metadata"]
        for output in cell["outputs"]:
            output.get("data", {}).pop("image/png", None)
            assert not re.search(r"/(tmp|home|Users)/| at 0x", json.dumps(output))


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_imports_only_the_public_api(path):
    source = "\n".join("".join(cell["source"]) for cell in read_cells(path, "code"))
    assert not re.search(r"(from|import) rehearsal\.", source)


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_uses_default_python_kernel(path):
    metadata = json.loads(path.read_text(encoding="utf-8"))["metadata"]
    assert metadata["kernelspec"]["name"] == "python3"


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_ends_with_its_answer_and_leaves_assertions_to_the_tests(path):
    last_cell = json.loads(path.read_text(encoding="utf-8"))["cells"][-1]
    assert last_cell["cell_type"] == "markdown"
    assert not any(
        "assert " in line for cell in read_cells(path, "code") for line in cell["source"]
    )


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_imports_torch_only_to_capture(path):
    source = "".join("".join(cell["source"]) for cell in read_cells(path, "code"))
    assert ("import torch" in source) == ("capture(" in source)


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_refers_to_no_file_of_the_checkout(path):
    cells = [*read_cells(path, "code"), *read_cells(path, "markdown")]
    source = "".join("".join(cell["source"]) for cell in cells)
    assert not re.search(r"\.\./|plans/|docs/|subprocess", source)


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_asks_one_question_and_concludes(path):
    first, *_, last = read_cells(path, "markdown")
    assert re.fullmatch(r"# [^?]+\?\n", first["source"][0])
    assert last["source"][0] == "## Conclusion\n"
