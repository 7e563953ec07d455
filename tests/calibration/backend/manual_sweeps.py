"""The sweeps on GPUs that the manual gives."""

import shlex
from itertools import pairwise

from rehearsal import Plan
from tests.paths import ROOT

EXAMPLE = "llama-480m-validation.toml"


def list_manual_sweeps():
    """Return the plan and the swept values of each command that validates the example."""
    lines = (ROOT / "docs" / "real-runs.md").read_text("utf-8").splitlines()
    sweeps = []
    for line in lines:
        if f"validate {EXAMPLE}" in line:
            pairs = list(pairwise(shlex.split(line)))
            changes = [value for flag, value in pairs if flag == "--set"]
            over = dict(value.split("=") for flag, value in pairs if flag == "--over")
            over = {tuple(key.split("+")) if "+" in key else key: over[key] for key in over}
            sweeps.append((Plan.load(ROOT / "plans" / EXAMPLE, changes), over))
    return sweeps
