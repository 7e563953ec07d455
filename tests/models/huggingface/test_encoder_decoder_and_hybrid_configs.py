"""Configs of encoder-decoder models and of models with mixed block types."""

import json

import pytest

from rehearsal.models.huggingface import build_from_config

FLAN_T5_BASE = {
    "model_type": "t5",
    "d_ff": 2048,
    "d_kv": 64,
    "d_model": 768,
    "feed_forward_proj": "gated-gelu",
    "num_heads": 12,
    "num_layers": 12,
    "tie_word_embeddings": False,
    "vocab_size": 32128,
}


def _build_model(config, seq_len=64, **overrides):
    text = json.dumps(config)
    return build_from_config(text, {"sequence_length": seq_len, **overrides})


def test_untied_t5_parameters_equal_the_checkpoint():
    assert _build_model(FLAN_T5_BASE).parameters == 247_577_856


def test_t5_flop_cover_encoder_decoder_and_cross_attention():
    seq_len, hidden, ffn_hidden = 64, 768, 2048
    model = _build_model(FLAN_T5_BASE, seq_len)
    # Four weight matrices per attention, and three per gated MLP.
    encoder_block_weights = 4 * hidden**2 + 3 * hidden * ffn_hidden
    weights = 12 * (2 * encoder_block_weights + 4 * hidden**2) + hidden * 32128
    attention_macs = 36 * 2 * seq_len * hidden  # two matmuls in each of 36 attentions
    assert model.forward_flop() == pytest.approx(2 * seq_len * (weights + attention_macs))
    names = [layer.name for layer in model.layers[1:-1]]
    assert names == ["encoder block"] * 12 + ["decoder block"] * 12
    assert model.notes == ("each sample has 64 encoder tokens and as many decoder tokens",)


def test_layers_override_is_rejected_for_an_encoder_decoder():
    with pytest.raises(ValueError, match="layers: the 24 layers are split between"):
        _build_model(FLAN_T5_BASE, layers=12)


def _block_config(attention, feed_forward):
    return {"attention": attention, "ffn": feed_forward}


def test_nemotron_nas_parameter_count_follows_each_blocks_own_config():
    hidden, vocab_size = 1024, 1000
    no_op, linear = {"no_op": True}, {"replace_with_linear": True}
    config = {
        "model_type": "nemotron-nas",
        "hidden_size": hidden,
        "num_attention_heads": 8,
        "num_hidden_layers": 5,
        "vocab_size": vocab_size,
        "block_configs": [
            _block_config({"n_heads_in_group": 4}, {"ffn_mult": 2.625}),  # 1792
            _block_config(no_op, {"ffn_mult": 1.3}),  # 887, rounded up to 1024
            _block_config(linear, no_op),
            _block_config(no_op, no_op),
            _block_config({"n_heads_in_group": 8}, linear),
        ],
    }
    attention = 2 * hidden**2 + hidden  # queries and output, and the norm
    parameters_per_kv_head = 2 * hidden * 128
    sublayer_parameters = (
        *(attention + 2 * parameters_per_kv_head, 3 * hidden * 1792 + hidden),
        *(3 * hidden * 1024 + hidden, hidden**2 + hidden),
        *(attention + parameters_per_kv_head, hidden**2 + hidden),
    )
    model = _build_model(config)
    assert model.parameters == sum(sublayer_parameters) + 2 * vocab_size * hidden + hidden
    assert model.num_blocks == 4
    with pytest.raises(ValueError, match=r"block_configs: \[3\] is not a list of obj"):
        _build_model(config | {"block_configs": [3]})


def test_kimi_k3_layer_parameter_count_matches_a_manual_count():
    hidden, inner_dim, latent = 7168, 96 * 128, 3584
    linear_attention_parameters = (
        5 * hidden * inner_dim + 3 * 4 * inner_dim
    )  # q, k, v, gate, output; convolutions
    linear_attention_parameters += (
        128 * hidden + inner_dim * 128 + 96 + inner_dim + 96 * hidden + 128
    )  # decay, beta
    moe_parameters = 896 * 3 * 3072 * latent + 896 * hidden
    moe_parameters += 2 * hidden * latent + latent + 3 * 6144 * hidden  # latent, shared
    config = {
        "model_type": "kimi_k3",
        "text_config": {
            "model_type": "kimi_linear",
            "hidden_size": hidden,
            "intermediate_size": 33792,
            "num_hidden_layers": 4,
            "num_attention_heads": 96,
            "vocab_size": 163840,
            "q_lora_rank": 1536,
            "kv_lora_rank": 512,
            "qk_nope_head_dim": 128,
            "qk_rope_head_dim": 0,
            "v_head_dim": 128,
            "mla_use_output_gate": True,
            "attn_res_block_size": 12,
            "num_experts": 896,
            "num_experts_per_token": 16,
            "num_shared_experts": 2,
            "moe_intermediate_size": 3072,
            "routed_expert_hidden_size": latent,
            "latent_moe_use_norm": True,
            "linear_attn_config": {
                "full_attn_layers": [4],
                "head_dim": 128,
                "num_heads": 96,
                "use_full_rank_gate": True,
            },
        },
    }
    model = _build_model(config)
    assert [layer.name for layer in model.layers[1:5]] == [
        *("state dense block", "state block", "state block", "block")
    ]
    assert (
        model.layers[2].parameters == linear_attention_parameters + moe_parameters + 6 * hidden
    )  # norms, mixing


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"architecture": "resnet50"}, 'describes resnet50; set name = "resnet50"'),
        (
            {"model_type": "resnet", "layer_type": "basic", "depths": [2, 2, 2, 2]},
            'describes resnet18; set name = "resnet18"',
        ),
        (
            {"model_type": "vit", "image_size": 224},
            "model_type: 'vit' is a vision model, .* from `simulate list models`",
        ),
    ],
)
def test_vision_model_config_raises_error_pointing_to_the_built_in_models(config, message):
    with pytest.raises(ValueError, match=message):
        _build_model(config)


def test_classification_config_gets_a_head_with_two_labels():
    config = {
        "model_type": "roberta",
        "architectures": ["RobertaForSequenceClassification"],
        "hidden_size": 24,
        "intermediate_size": 48,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "vocab_size": 50,
    }
    assert _build_model(config).layers[-1].parameters == 24 * 24 + 24 + 24 * 2 + 2
