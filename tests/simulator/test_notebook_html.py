"""The HTML that notebooks display. `test_jupyterlab.py` checks it under the real MathJax."""

import re
from pathlib import Path

import pytest

from rehearsal import Plan, simulate

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_every_repr_html_is_kept_from_mathjax():
    method = re.compile(r"^(.*)\n +def _repr_html_", re.MULTILINE)
    paths = [path for name in ("simulator", "calibration") for path in (ROOT / name).rglob("*.py")]
    found = [(path, line) for path in paths for line in method.findall(path.read_text("utf-8"))]
    assert found
    for path, decorator in found:
        assert "@notebook_html" in decorator, path


@pytest.mark.slow
def test_a_librarys_flags_are_details_of_the_oom_remedy_that_they_apply():
    plan = Plan.load(ROOT / "plans" / "llama3-70b-64gpu.toml").replace(micro=4)
    html = simulate(plan)._repr_html_()
    assert re.search(r"batch.micro = 1[^<]*<small>--micro-batch-size 1</small>", html)
