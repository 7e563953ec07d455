"""Find the example plans and notebooks that ship with the package."""

from pathlib import Path

PLANS_DIR = Path(__file__).resolve().parents[2] / "plans"
_NOTEBOOKS_DIR = PLANS_DIR.with_name("notebooks")


def find_example_plans() -> dict[str, Path]:
    """Return the file of each example plan by its name."""
    return {path.stem: path for path in sorted(PLANS_DIR.glob("*.toml"))}


def find_notebooks() -> dict[str, Path]:
    """Return the file of each notebook by its name."""
    return {path.stem: path for path in sorted(_NOTEBOOKS_DIR.glob("*.ipynb"))}
