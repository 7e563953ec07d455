"""A command or call that fails, or is interrupted, leaves the user's files intact."""

import os
from dataclasses import replace
from importlib import import_module
from runpy import run_path

import pytest

from rehearsal import Plan, PlanError, calibrate, calibrate_links
from rehearsal import simulate as predicted
from rehearsal.simulator.output.plot.breakdown import plot_breakdown
from rehearsal.simulator.output.plot.style import UnknownFormat
from rehearsal.simulator.output.reporting.chrome_trace import write_trace
from rehearsal.simulator.process.atomic_write import AutosavedFile
from tests.samples.small_plans import make_small_plan

PLAN = """
[model]
family = "mlp"
widths = [64, 64]
[batch]
global = 8
[cluster]
device = "a100-sxm4-80gb"
gpus_per_node = 2
"""
PROFILE = 'format = 6\nbasis = "written by hand"\nbase = "{}"\n'
SCHEME = "def alone(worker):\n    yield worker.step()\n"
NCCL_LOG = """\
# Collective test starting: all_reduce_perf
#  Rank  0 Group  0 Pid 1 on node0 device  0 [0x07] NVIDIA A100-SXM4-80GB
#  Rank  1 Group  0 Pid 2 on node0 device  1 [0x0a] NVIDIA A100-SXM4-80GB
#       size         count      type   redop    root     time   algbw   busbw #wrong
  1073741824     268435456     float     sum      -1   5500.0  195.23  195.23      0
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


@pytest.fixture
def inputs(workdir):
    """Add a plan whose profile has a base, links to both, and other kinds of input."""
    (workdir / "base.toml").write_text(PROFILE.format("generic"))
    (workdir / "mine.toml").write_text(PROFILE.format("base.toml"))
    (workdir / "uses.toml").write_text(f'{PLAN}profile = "mine.toml"\n')
    (workdir / "link.svg").symlink_to("base.toml")
    (workdir / "scheme.py").write_text(SCHEME)
    (workdir / "nccl.log").write_text(NCCL_LOG)
    (workdir / "traces").mkdir()
    (workdir / "traces" / "rank0.json").write_text("{}")
    return workdir


@pytest.mark.parametrize(
    "command",
    [
        "uses.toml --html mine.toml",
        "uses.toml --html traces/../base.toml",
        "uses.toml --plot link.svg",
        "uses.toml --set profile=generic --trace mine.toml",
        "plan.toml --set profile=mine.toml --html base.toml",
        "plan.toml --scheme-file scheme.py --html scheme.py",
        "scale uses.toml --over batch.global=8,16 --csv mine.toml",
        "scale plan.toml --over profile=generic,mine.toml --csv mine.toml",
        "search uses.toml --write mine.toml",
        "compare plan.toml traces --csv traces/rank0.json",
        "learn uses.toml --plot link.svg",
        "run uses.toml --checkpoint mine.toml",
        "run plan.toml --module scheme.py:build --checkpoint scheme.py",
        "validate plan.toml --data old.csv --out old.csv",
        "capture scheme.py:build --out scheme.py",
        "calibrate --from-run uses.toml 1s --out base.toml",
        "calibrate --from-run plan.toml traces --out traces/rank0.json",
        "calibrate --from-nccl-tests nccl.log --set profile=mine.toml --out base.toml",
        "calibrate --refit mine.toml --out base.toml",
    ],
)
def test_a_file_that_an_input_refers_to_is_refused_as_an_output(inputs, simulate, command):
    before = read_files(inputs)
    code, _, stderr = simulate(*command.split())
    assert (code, read_files(inputs)) == (2, before)
    assert "the same path is used as an input" in stderr


def test_python_refuses_inputs_as_outputs_too(inputs):
    before = read_files(inputs)
    plan = Plan.load("uses.toml").replace(global_=16)
    result = predicted(plan)
    calibration = calibrate([("uses.toml", result.step_time_s)])
    for write in (result.to_html, result.save_trace, calibration.save):
        for name in ("uses.toml", "link.svg"):
            with pytest.raises(PlanError, match="used as an input"):
                write(name)
    with pytest.raises(PlanError, match="used as an input"):
        plan.save("mine.toml")
    with pytest.raises(PlanError, match="used as an input"):
        calibrate_links("nccl.log", inputs / "nccl.log")
    with pytest.raises(UnknownFormat):
        result.plot("link.svg")
    assert read_files(inputs) == before

    # A plan may replace its own file, and a calibration the profile that it extends.
    plan.save("uses.toml")
    calibration.save("mine.toml")
    assert Plan.load("uses.toml").batch.global_ == 16


def test_python_refuses_the_file_of_a_scheme_function(inputs):
    plan = Plan.load("plan.toml").replace(scheme=run_path("scheme.py")["alone"])
    with pytest.raises(PlanError, match="used as an input"):
        plan.save("scheme.py")


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("calibrate --from-run plan.toml 1ms --out site.toml", "site.toml"),
        ("calibrate --from-run plan.toml 1ms --set profile=site.toml", "site.toml"),
        ("calibrate --from-nccl-tests nccl.log --out links.toml", "links.toml"),
    ],
)
def test_calibrate_keeps_every_file_that_it_replaces(inputs, simulate, command, name):
    (inputs / name).write_text(PROFILE.format("generic"))
    (inputs / f"{name}.1.bak").write_text("older")
    code, _, stderr = simulate(*command.split())
    assert code == 0, stderr
    assert f"backed up the previous {name} as {name}.2.bak" in stderr
    assert (inputs / f"{name}.1.bak").read_text() == "older"
    assert (inputs / f"{name}.2.bak").read_text() == PROFILE.format("generic")


def test_calibrate_keeps_a_plan_that_has_the_name_of_its_output(workdir, simulate):
    (workdir / "site.toml").write_text(PLAN)
    code, _, _ = simulate("calibrate", "--from-run", "site.toml", "1 ms")
    assert (code, (workdir / "site.toml").read_text()) == (0, PLAN)


@pytest.mark.parametrize("saves", [0, 2])
def test_the_partial_file_of_an_earlier_command_survives(workdir, saves):
    (workdir / "old.partial.csv").write_text("earlier")
    output = AutosavedFile(workdir / "old.csv")
    for _ in range(saves):
        output.save_partial("some")
    output.finish("all", is_complete=True)
    kept = "old.partial.csv.1.bak" if saves else "old.partial.csv"
    assert read_files(workdir) == {"plan.toml": PLAN, "old.csv": "all", kept: "earlier"}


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
