"""`simulate score` without arguments compares predictions with all bundled measurements."""

import json
import os
import shutil
import signal
import subprocess
import sys
from importlib import import_module

import pytest

from rehearsal.calibration.scoring.score import score_files
from tests.paths import ROOT

PUBLISHED_DIR = ROOT / "calibration" / "published"
FAST_SCORE_FILES = ("coates-2013", "fms-fsdp")
# A script that scores a temporary directory, because all bundled files take minutes. It restores
# the SIGINT handler, which is ignored if tests run in the background.
PROGRAM = """
import signal
from importlib import import_module
from pathlib import Path
signal.signal(signal.SIGINT, signal.default_int_handler)
import_module("rehearsal.calibration.scoring.entry_point").PUBLISHED_DIR = Path({folder!r})
import_module("rehearsal.simulator.cli").main(["score"])
"""


@pytest.fixture
def score_dir(tmp_path, monkeypatch):
    for name in FAST_SCORE_FILES:
        shutil.copy(PUBLISHED_DIR / f"{name}.toml", tmp_path)
    module = import_module("rehearsal.calibration.scoring.entry_point")
    assert module.PUBLISHED_DIR.samefile(PUBLISHED_DIR)
    monkeypatch.setattr(module, "PUBLISHED_DIR", tmp_path)
    return tmp_path


def test_report_lists_median_error_of_each_file(simulate, score_dir):
    code, out, err = simulate("score")
    assert code == 0
    expected = [
        [file.file.path.rpartition("/")[2], f"{file.errors.median:.1%}"]
        for file in score_files([score_dir]).files
    ]
    lines = [line.split() for line in out.splitlines()]
    assert lines[0] == ["file", "median", "rows", "measurements"]
    assert [[f"{name}.toml", median] for name, median, *_ in lines[1:3]] == expected
    assert [line.partition(":")[0] for line in err.splitlines()] == ["1 of 2", "2 of 2"]


def test_score_without_arguments_gives_same_json_as_with_explicit_directory(simulate, score_dir):
    parallel = json.loads(simulate("score", "--json")[1])
    assert parallel == json.loads(simulate("score", str(score_dir), "--json")[1])


def test_finished_scores_are_printed_after_interrupt(tmp_path):
    for name in ("coates-2013", "bigscience-a100"):  # fast, and about 30 s
        for path in PUBLISHED_DIR.glob(f"{name}.*"):
            shutil.copy(path, tmp_path)
    program = subprocess.Popen(
        [sys.executable, "-c", PROGRAM.format(folder=str(tmp_path))],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert program.stderr is not None
    assert program.stderr.readline().startswith("1 of 2: coates-2013, median")
    os.killpg(program.pid, signal.SIGINT)  # like Ctrl-C: the whole process group
    out, err = program.communicate()
    assert (program.returncode, err.strip()) == (130, "interrupted")
    assert out.splitlines()[1].startswith("coates-2013")
    assert "bigscience" not in out
