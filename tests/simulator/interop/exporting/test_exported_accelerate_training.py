"""An exported accelerate job trains on two CPU processes."""

import json
import socket
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from rehearsal import Plan, export_plan
from tests.simulator.interop.exporting.helpers import loopback_environment, trainer_arguments

PLAN = {
    "model": {
        "family": "llama",
        "layers": 2,
        "hidden": 32,
        "heads": 2,
        "feed_forward": 64,
        "vocabulary": 64,
        "sequence_length": 16,
    },
    "batch": {"global": 16, "micro": 4},
    "parallelism": {"recompute": "full"},
    "training": {"library": "hf-ddp", "precision": "fp32"},
    "cluster": {"device": "epyc-7742", "gpus_per_node": 2},
    "run": {"steps": 20},
}


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@pytest.mark.skipif(not find_spec("accelerate"), reason="needs accelerate")
def test_exported_accelerate_job_trains_to_equal_weights_on_two_ranks(tmp_path):
    text = export_plan(Plan.from_mapping(PLAN))
    (tmp_path / "config.yaml").write_text(text)
    command = [
        *(sys.executable, "-m", "accelerate.commands.launch"),
        *("--config_file", "config.yaml", "--main_process_ip", "127.0.0.1"),
        *("--main_process_port", str(free_port())),
        str(Path(__file__).with_name("tiny_trainer.py")),
        *trainer_arguments(text),
        *("--learning_rate", "0.01", "--logging_steps", "1", "--save_strategy", "no"),
    ]

    process = subprocess.run(
        command,
        cwd=tmp_path,
        env=loopback_environment(),
        capture_output=True,
        text=True,
        check=False,
    )

    assert process.returncode == 0, process.stderr
    rank0, rank1 = (json.loads((tmp_path / f"rank{rank}.json").read_text()) for rank in (0, 1))
    assert (rank0["processes"], rank0["steps"]) == (2, 20)
    assert rank0["epochs"] == 20 * 16 / 64  # the script's dataset has 64 samples
    assert rank0["is_checkpointed"]
    assert rank0["losses"][-1] < rank0["losses"][0] / 2
    assert rank0["checksum"] == rank1["checksum"]
