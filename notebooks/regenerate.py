"""Run notebooks and store their outputs, small and without timestamps.

Usage: python notebooks/regenerate.py NOTEBOOK...

`tests/notebooks/` fails if a stored output is stale. Tag a cell `measured` if it shows a real run.
"""

import base64
import io
import sys
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from PIL import Image
import argparse

MAX_WIDTH = 720  # pixels


def shrink_png(png: str) -> str:
    """Scale down a base64 PNG and reduce it to a palette."""
    image = Image.open(io.BytesIO(base64.b64decode(png))).convert("RGB")
    image.thumbnail((MAX_WIDTH, 2 * MAX_WIDTH), Image.Resampling.LANCZOS)
    buffer = io.BytesIO()
    image.quantize(64, Image.Quantize.FASTOCTREE).save(buffer, "PNG", optimize=True)
    return base64.b64encode(buffer.getvalue()).decode("ascii")


def run_notebook(notebook: nbformat.NotebookNode, folder: Path) -> None:
    """Execute a notebook in a folder, and give its cells the outputs that are stored."""
    NotebookClient(
        notebook,
        record_timing=False,
        coalesce_streams=True,
        store_widget_state=False,
        resources={"metadata": {"path": str(folder)}},
    ).execute()
    notebook.metadata.language_info = {"name": "python"}
    for cell in notebook.cells:
        if cell.cell_type != "code":
            continue
        # Whether a progress bar has left a blank line depends on the machine's speed.
        cell.outputs = [
            output
            for output in cell.outputs
            if output.get("name") != "stderr" and output.get("text", "data").strip()
        ]
        for output in cell.outputs:
            data = output.get("data", {})
            if "image/png" in data:
                data["image/png"] = shrink_png(data["image/png"])
            if len(data) > 1:  # the fallback repr may contain a memory address
                data.pop("text/plain", None)


def regenerate_notebook(path: Path) -> None:
    """Execute one notebook in its own folder and replace its outputs."""
    notebook = nbformat.read(path, as_version=4)
    run_notebook(notebook, path.parent)
    nbformat.write(notebook, path)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("notebooks", metavar="NOTEBOOK", nargs="+")
    options = parser.parse_args()
    for name in options.notebooks:
        print(name, flush=True)
        regenerate_notebook(Path(name))
