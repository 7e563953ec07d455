"""Paths in a score row are resolved relative to the score file."""

import json

import pytest
from click.testing import CliRunner

from rehearsal.simulator.cli.commands import cli

SCORE_FILE = """
[plan.model]
sequence_length = 64
[plan.batch]
global = 1
[plan.cluster]
device = "h100"
[[row]]
id = "one"
measured = { step_time_s = 0.1 }
set = { "model.file" = "config.json" }
"""
CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "hidden_size": 64,
    "num_attention_heads": 4,
    "intermediate_size": 128,
    "vocab_size": 256,
}


@pytest.mark.parametrize("config_dir", ["scores", "elsewhere"])
def test_model_file_named_in_a_score_row_is_found_from_another_directory(
    tmp_path, monkeypatch, config_dir
):
    for name in ("scores", "elsewhere"):
        (tmp_path / name).mkdir()
    (tmp_path / "scores/runs.toml").write_text(SCORE_FILE)
    (tmp_path / config_dir / "config.json").write_text(json.dumps(CONFIG))
    monkeypatch.chdir(tmp_path / "elsewhere")

    result = CliRunner().invoke(cli, ["score", "../scores/runs.toml", "--json"])

    assert json.loads(result.stdout)["files"][0]["scored_rows"] == 1
