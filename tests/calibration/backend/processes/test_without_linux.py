"""Real runs on CPUs work without `/proc` and Linux's own system calls, as on macOS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.paths import ROOT

pytest.importorskip("torch.distributed")

PROGRAM = """
import os, sys
assert not hasattr(os, "sched_getaffinity")
from rehearsal.calibration.devices import get_device
assert get_device("cpu").total_memory() > 2**30
from rehearsal.simulator.cli import main
main(sys.argv[1:])
"""


@pytest.mark.parametrize("options", [[], ["--shrink"]], ids=["as written", "shrunk"])
def test_the_first_real_run_of_the_manual_works(options, tmp_path):
    plan = ROOT / "plans/gpt-small-2cpu.toml"
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM, "validate", plan, "--steps=1", *options],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).with_name("without_linux"))},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert "equal to the prediction" in process.stdout
