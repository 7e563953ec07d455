"""Parameters of networks from a `config.json` against those that transformers builds.

`transformers-counts.json` has default and small configurations with the parameters of
their models, built by the release that it names. With that library installed, a few are
built again.
"""

import json
from pathlib import Path

import pytest

from rehearsal.models.huggingface import build_from_config

COUNTS = json.loads(Path(__file__).with_name("transformers-counts.json").read_text("utf-8"))[
    "models"
]
IDS = [
    f"{row['config']['model_type']}-{'small' if index % 2 else 'default'}"
    for index, row in enumerate(COUNTS)
]
AGAIN = (
    *("cohere2", "deepseek_v3", "gpt_oss", "mamba2", "nemotron_h", "qwen3_next"),
    *("switch_transformers", "t5", "umt5"),
)


@pytest.mark.parametrize("row", COUNTS, ids=IDS)
def test_parameters_are_those_of_transformers(row):
    model = build_from_config(json.dumps(row["config"]), {"sequence_length": 64})
    assert model.parameters == row["parameters"]


@pytest.mark.parametrize("kind", AGAIN)
def test_the_stored_counts_are_built_again(kind):
    row = next(r for r in COUNTS[1::2] if r["config"]["model_type"] == kind)
    transformers = pytest.importorskip("transformers")
    torch = pytest.importorskip("torch")
    settings = dict(row["config"])
    config = transformers.AutoConfig.for_model(settings.pop("model_type"), **settings)
    with torch.device("meta"):
        kind = "Seq2SeqLM" if config.is_encoder_decoder else "CausalLM"
        model = getattr(transformers, f"AutoModelFor{kind}").from_config(config)
    assert sum(p.numel() for p in model.parameters()) == row["parameters"]
