"""Print pip constraints that pin each dependency to the minimum that pyproject.toml declares."""

import argparse
import re
import sys
import tomllib
from pathlib import Path

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


def read_minimums():
    """Return the declared minimum of each package that has one."""
    project = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    matches = (re.match(r"([\w-]+)(?:\[.*\])?>=([\d.]+)", line) for g in groups for line in g)
    return {(match[1], match[2]) for match in matches if match}


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    sys.stdout.writelines(f"{name}=={release}\n" for name, release in sorted(read_minimums()))
