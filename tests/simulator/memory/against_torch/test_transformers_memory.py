"""Predicted activation and peak memory match real Hugging Face Transformers modules."""

import pytest

pytest.importorskip("transformers")

from benchmarks.libraries import transformers_memory

pytestmark = pytest.mark.filterwarnings("ignore:FSDP2-wrapped module")
MODEL_TYPES = (
    *("bert", "deepseek_v3", "falcon", "gemma2", "gemma3", "gpt2", "gpt_neox"),
    *("gpt_oss", "llama", "olmo2", "phi3", "qwen3_moe"),
)


@pytest.mark.parametrize("model_type", MODEL_TYPES)
def test_predicted_saved_activations_and_kernel_launches_match_hugging_face_blocks(model_type):
    errors = transformers_memory.block_errors(
        transformers_memory.load_config(model_type, num_blocks=2)
    )
    assert abs(errors.saved_bytes) < 0.03
    assert abs(errors.launches) < 0.15


@pytest.mark.parametrize("model_type", ["bert", "gemma3", "gpt2", "llama", "phi"])
def test_saved_activations_match_transformers_under_autocast(model_type):
    config = transformers_memory.load_config(model_type, num_blocks=2)
    assert abs(transformers_memory.block_errors(config, is_autocast=True).saved_bytes) < 0.03


@pytest.mark.parametrize(
    ("model_type", "recompute"),
    [("llama", "none"), ("gpt2", "full"), ("mixtral", "none"), ("gpt_oss", "full")],
)
def test_predicted_peak_memory_is_within_5_percent_of_fsdp2(model_type, recompute):
    config = transformers_memory.load_config(model_type, num_blocks=3)
    assert abs(transformers_memory.fsdp_error(config, recompute)) < 0.05
