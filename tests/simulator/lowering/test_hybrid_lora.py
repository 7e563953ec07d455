"""LoRA works on hybrid models, in which some blocks get no adapter."""

import pytest

from rehearsal import simulate
from rehearsal.simulator.output.reporting.oom_advice import list_verdict_findings
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from tests.findings import describe


def predict(library, **model):
    lora = {"lora_rank": 8, "target_modules": ["q_proj", "v_proj"]}
    return simulate(
        {
            "model": {"sequence_length": 2048, **lora, **model},
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"recompute": "full"},
            "training": {"library": library},
            "cluster": {"gpu": "h200", "gpus_per_node": 8},
        }
    )


def test_model_that_does_not_fit_gets_advice():
    result = predict("hf-ddp-5", name="qwen3-next-80b-a3b")
    assert result.status == "out_of_memory"
    advice = " ".join(describe(list_verdict_findings(result)))
    assert "parallelism.zero = 3" in advice
    assert "quantization" not in advice  # it would leave the experts in 16 bits


@pytest.mark.parametrize("library", LIBRARIES)
def test_small_model_fits_under_every_library(library):
    assert predict(library, name="qwen3.5-4b", layers=4).fits == "yes"
