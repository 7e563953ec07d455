"""A command or call that fails, or is interrupted, leaves the user's files intact."""

import os
from dataclasses import replace
from importlib import import_module

import pytest

from rehearsal import simulate as predicted
from rehearsal.simulator.output.plot import plot_breakdown
from rehearsal.simulator.output.reporting.chrome_trace import write_trace
from tests.samples.small_plans import make_small_plan

PLAN = """
[model]
family = "mlp"
widths = [64, 64]
[batch]
global = 8
[cluster]
device = "a100-sxm4-80gb"
devices_per_node = 2
"""


@pytest.fixture
def workdir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.toml").write_text(PLAN)
    (tmp_path / "old.csv").write_text("old")
    return tmp_path


def read_files(folder):
    return {path.name: path.read_text() for path in folder.iterdir() if path.is_file()}


@pytest.mark.parametrize(
    "command",
    [
        "plan.toml --html plan.toml",
        "plan.toml --trace ./plan.toml",
        "plan.toml --trace old.csv --html old.csv",
        "scale plan.toml --over batch.global=8,16 --csv plan.toml",
        "search plan.toml --csv plan.toml",
        "search plan.toml --csv old.csv --write old.csv",
        "run plan.toml --checkpoint plan.toml",
        "validate plan.toml --trace plan.toml",
        "calibrate --from-nccl-tests old.csv --out old.csv",
    ],
)
def test_output_path_may_not_equal_an_input_or_another_output(workdir, simulate, command):
    before = read_files(workdir)
    code, _, stderr = simulate(*command.split())
    assert (code, read_files(workdir)) == (2, before)
    assert "the same path is used as" in stderr


def test_interrupted_search_writes_partial_files(workdir, simulate, monkeypatch):
    module = import_module("rehearsal.simulator.analyses.search")
    search = module.search
    monkeypatch.setattr(
        module,
        "search",
        lambda *args, **kwargs: replace(search(*args, **kwargs), is_interrupted=True),
    )
    before = read_files(workdir)
    argv = ("search", "plan.toml", "--csv", "old.csv", "--write", "plan.toml")
    code, _, stderr = simulate(*argv)
    assert code == 130, stderr
    after = read_files(workdir)
    assert before.items() <= after.items()
    assert after.keys() - before.keys() == {"old.partial.csv", "plan.partial.toml"}


def test_calibrating_from_nccl_tests_backs_up_an_existing_calibration_profile(workdir, simulate):
    measured = "[kernels.fp32]\nlaunch = '5 us'\n"
    (workdir / "machine.toml").write_text(measured)
    simulate("calibrate", "--from-nccl-tests", "old.csv", "--out", "machine.toml")
    assert (workdir / "machine.toml.1.bak").read_text() == measured


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.json", write_trace),
        ("a.svg", plot_breakdown),
        ("a.html", lambda result, path: result.to_html(path)),
    ],
)
def test_a_full_disk_leaves_the_old_file(tmp_path, monkeypatch, name, write):
    def raise_disk_full(_):
        raise OSError(28, "No space left on device")

    result = predicted(make_small_plan())
    (tmp_path / name).write_text("old")
    monkeypatch.setattr(os, "fsync", raise_disk_full)
    with pytest.raises(OSError, match="No space"):
        write(result, tmp_path / name)
    assert read_files(tmp_path) == {name: "old"}
