"""Models from a `config.json`: parameter counts, overrides and errors."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.catalogue import create_model
from rehearsal.models.huggingface import build_from_config
from rehearsal.models.kernel_work import ShardSpec
from tests.paths import TESTS_DIR

CONFIG_DIR = TESTS_DIR / "models" / "configs"

# Sum of the elements of the published checkpoints, tied weights once.
CHECKPOINT_PARAMETERS = {
    "bert-base-uncased": 110_106_428,  # with both pre-training heads
    "deepseek-v2-lite": 15_706_484_224,
    "deepseek-v3": 671_026_419_200 - 58 * 256,  # without the set routing biases
    "falcon-7b": 6_921_720_704,
    "gemma-2-2b": 2_614_341_888,
    "gemma-7b": 8_537_680_896,
    "gpt-neox-20b": 20_554_567_680,
    "gpt2": 124_439_808,
    "llama-3.1-8b": 8_030_261_248,
    "mistral-7b-v0.1": 7_241_732_096,
    "mixtral-8x7b-v0.1": 46_702_792_704,
    "opt-125m": 125_239_296,
    "phi-3-mini": 3_821_079_552,
    "pythia-6.9b": 6_857_302_016,
    "qwen2.5-0.5b": 494_032_768,
    "qwen2.5-7b": 7_615_616_512,
    "qwen3-0.6b": 596_049_920,
    "qwen3-30b-a3b": 30_532_122_624,
    "qwen3-8b": 8_190_735_360,
}


def _config_text(name, **overrides):
    content = json.loads((CONFIG_DIR / f"{name}.json").read_text("utf-8")) | overrides
    return json.dumps({k: v for k, v in content.items() if v is not ...})


@pytest.mark.parametrize(("name", "count"), CHECKPOINT_PARAMETERS.items())
def test_parameter_count_from_config_equals_that_of_the_published_checkpoint(name, count):
    model = build_from_config(_config_text(name), {"sequence_length": 512})
    assert count == model.parameters


def test_every_config_fixture_has_an_expected_parameter_count():
    files = sorted(path.stem for path in CONFIG_DIR.glob("*.json"))
    assert files == sorted(CHECKPOINT_PARAMETERS)


@pytest.mark.parametrize(
    ("config", "catalogue_name"),
    [
        ("gpt2", "gpt2"),
        ("bert-base-uncased", "bert-base"),
        ("llama-3.1-8b", "llama3-8b"),
        ("mixtral-8x7b-v0.1", "mixtral-8x7b"),
        ("deepseek-v2-lite", "deepseek-v2-lite"),
        ("deepseek-v3", "deepseek-v3"),
        ("qwen3-30b-a3b", "qwen3-30b-a3b"),
    ],
)
def test_config_and_catalogue_give_the_same_model(config, catalogue_name):
    catalogue_model = create_model(catalogue_name)
    seq_len = catalogue_model.tokens_per_sample
    model = build_from_config(_config_text(config), {"sequence_length": seq_len})
    assert catalogue_model.family == model.family
    assert catalogue_model.attention == model.attention
    assert [layer.operators for layer in catalogue_model.layers] == [
        layer.operators for layer in model.layers
    ]


def test_sequence_length_defaults_to_learned_positions_and_is_otherwise_required():
    assert build_from_config(_config_text("gpt2")).tokens_per_sample == 1024
    assert build_from_config(_config_text("opt-125m")).tokens_per_sample == 2048
    with pytest.raises(ValueError, match=r"sequence_length: is required, .* most 131072 tokens"):
        build_from_config(_config_text("llama-3.1-8b"))


def test_overrides_replace_config_values():
    model = build_from_config(
        _config_text("mixtral-8x7b-v0.1"),
        {"sequence_length": 1024, "layers": 4, "attention": "materialized"},
    )
    assert (model.num_blocks, model.tokens_per_sample) == (4, 1024)
    assert model.family == "llama with experts"
    with pytest.raises(ValueError, match=r"^heads: hidden size 4096 .* by 7"):
        build_from_config(_config_text("mixtral-8x7b-v0.1"), {"sequence_length": 1, "heads": 7})


def test_config_without_model_type_is_recognised_by_its_architecture_class():
    for name in CHECKPOINT_PARAMETERS:
        by_type = build_from_config(_config_text(name), {"sequence_length": 64})
        by_class = build_from_config(_config_text(name, model_type=...), {"sequence_length": 64})
        assert by_type.parameters == by_class.parameters


def test_model_name_is_the_last_path_component():
    text = _config_text("gpt2", _name_or_path="openai-community/gpt2-of-mine")
    assert build_from_config(text).name == "gpt2-of-mine"
    assert build_from_config(_config_text("gpt2")).name == "gpt2"


def test_attention_bias_and_mlp_bias_keys_add_bias_parameters():
    length_override = {"sequence_length": 16}
    unbiased = build_from_config(_config_text("llama-3.1-8b"), length_override)
    biased = build_from_config(
        _config_text("llama-3.1-8b", attention_bias=True, mlp_bias=True), length_override
    )
    # q 4096, k and v 1024, output 4096; gate and up 14336, down 4096.
    biases_per_block = 4096 + 2 * 1024 + 4096 + 2 * 14336 + 4096
    assert biased.parameters - unbiased.parameters == 32 * biases_per_block


@pytest.mark.parametrize("hidden_size", [4096.0, "4096", "4,096", "4\u202f096"])
def test_config_integers_are_accepted_as_floats_or_formatted_strings(hidden_size):
    model = build_from_config(
        _config_text("llama-3.1-8b", hidden_size=hidden_size), {"sequence_length": 16}
    )
    assert model.parameters == CHECKPOINT_PARAMETERS["llama-3.1-8b"]


def test_new_falcon_architecture_has_two_norms_and_gqa():
    length_override = {"sequence_length": 16}
    overrides = {"new_decoder_architecture": True, "num_kv_heads": 8, "hidden_size": 8192}
    overrides |= {"num_attention_heads": 128, "num_hidden_layers": 60}
    model = build_from_config(_config_text("falcon-7b", **overrides), length_override)
    # Falcon-40B: attention, feed-forward of 4 h, two layer norms a block.
    block_parameters = 2 * 8192**2 + 2 * 8192 * 8 * 64 + 8 * 8192**2 + 4 * 8192
    assert 60 * block_parameters + 65024 * 8192 + 2 * 8192 == model.parameters


@pytest.mark.parametrize(
    ("name", "overrides", "message"),
    [
        ("llama-3.1-8b", {"hidden_size": ...}, "hidden_size: is missing"),
        ("llama-3.1-8b", {"hidden_size": "4k"}, 'hidden_size: "4k" is not an integer'),
        ("llama-3.1-8b", {"hidden_size": 4096.5}, "hidden_size: 4096.5 is not an integer"),
        ("llama-3.1-8b", {"hidden_size": True}, "hidden_size: true is not an integer"),
        ("llama-3.1-8b", {"hidden_size": 0}, "hidden_size: 0 is below 1"),
        ("llama-3.1-8b", {"num_hidden_layers": 10**9}, "num_hidden_layers: .* is above"),
        ("llama-3.1-8b", {"attention_bias": 1}, "attention_bias: 1 is neither true nor"),
        ("llama-3.1-8b", {"num_attention_heads": 7}, "heads: hidden size .* by 7 att"),
        ("mistral-7b-v0.1", {"num_key_value_heads": ...}, "num_key_value_heads: is mis"),
        ("deepseek-v3", {"num_nextn_predict_layers": -1}, "num_nextn_predict_layers: -1 is below"),
        ("gpt2", {"n_layer": ...}, "n_layer: is missing"),
        ("gpt2", {"n_embd": ...}, "n_embd: is missing"),
        ("mixtral-8x7b-v0.1", {"num_experts_per_tok": 9}, "top_k: 9 exceeds the number"),
        (
            "qwen3-30b-a3b",
            {"mlp_only_layers": [0.5]},
            r"mlp_only_layers: \[0.5\] is not a list of integers",
        ),
        ("opt-125m", {"word_embed_proj_dim": 512}, "word_embed_proj_dim: 512 is not m"),
        (
            "gpt2",
            {"model_type": "hyena", "architectures": None},
            "model_type: 'hyena' is not supported; record the model with `simulate cap",
        ),
        (
            "gpt2",
            {"model_type": ..., "architectures": []},
            "model_type: is missing; record the model .*; supported: afmoe, apertus",
        ),
    ],
)
def test_invalid_config_error_names_the_file_and_key(name, overrides, message):
    with pytest.raises(ValueError, match=f"^file: mine.json: {message}"):
        build_from_config(
            _config_text(name, **overrides), {"sequence_length": 16}, file_name="mine.json"
        )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is not JSON: Expecting value"),
        ("{", "is not JSON: "),
        ("[]", "is not a JSON object"),
        ('"llama"', "is not a JSON object"),
        ("[" * 100_000, "is nested too deeply"),
        ('{"model_type": 3}', "model_type: is missing"),
        ("{}", "model_type: is missing"),
    ],
)
def test_text_that_is_not_a_config_is_rejected(text, message):
    with pytest.raises(ValueError, match=f"^file: the file: {message}"):
        build_from_config(text)


def _build_outcome(text):
    try:
        model = build_from_config(text, {"sequence_length": 16})
    except ValueError as error:
        return str(error)
    return "a network" if model.parameters > 0 else "nothing"


JSON_VALUES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-3, 300),
    st.floats(),
    st.text(max_size=5),
    st.lists(st.integers(0, 9), max_size=3),
    st.dictionaries(st.text(max_size=3), st.integers(), max_size=2),
)


@given(name=st.sampled_from(sorted(CHECKPOINT_PARAMETERS)), data=st.data())
@settings(derandomize=True, deadline=None, max_examples=300)
def test_arbitrary_config_value_gives_a_model_or_an_error_naming_the_plan_key(name, data):
    key = data.draw(st.sampled_from(sorted(json.loads(_config_text(name)))))
    text = _config_text(name, **{key: data.draw(JSON_VALUES)})
    assert _build_outcome(text).startswith(("a network", "file: the file: ", "sequence_length: "))


@pytest.mark.parametrize(
    ("model_type", "name"), [("kimi_k2", "DeepseekV3"), ("glm4_moe_lite", "Glm4MoeLite")]
)
def test_model_type_alias_gives_the_same_parameters(model_type, name):
    type_keys = {"model_type": model_type, "architectures": [f"{name}ForCausalLM"]}
    model = build_from_config(_config_text("deepseek-v3", **type_keys), {"sequence_length": 512})
    assert model.parameters == CHECKPOINT_PARAMETERS["deepseek-v3"]


def test_multimodal_config_reads_the_language_model():
    text_config = json.loads(_config_text("qwen3-8b")) | {"model_type": "qwen3_vl_text"}
    tied = text_config.pop("tie_word_embeddings")
    text = json.dumps(
        {"model_type": "qwen3_vl", "text_config": text_config, "tie_word_embeddings": tied}
    )
    model = build_from_config(text, {"sequence_length": 512})
    assert model.parameters == CHECKPOINT_PARAMETERS["qwen3-8b"]


@pytest.mark.parametrize(
    ("name", "overrides", "window_fraction"),
    [
        ("mistral-7b-v0.1", {}, 7 / 16),  # 1 - (1 - 1 / 4)²
        ("mistral-7b-v0.1", {"sliding_window": None}, 1),
        ("gemma-2-2b", {"sliding_window": 4096}, (1 + 7 / 16) / 2),
        ("qwen2.5-7b", {"sliding_window": 4096}, 1),  # switched off
    ],
)
def test_sliding_window_reduces_attention_flop(name, overrides, window_fraction):
    def attention_flop(seq_len):
        model = build_from_config(_config_text(name, **overrides), {"sequence_length": seq_len})
        layer = model.layers[len(model.layers) // 2]
        kernels = [kernel for op in layer.operators for kernel in op.forward(ShardSpec(1))]
        return sum(kernel.flop for kernel in kernels if kernel.kind == "attention")

    assert attention_flop(16384) / attention_flop(4096) == pytest.approx(
        16 * window_fraction, rel=1e-3
    )
