"""Networks from a `config.json` that write another text, or whose blocks differ."""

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


def _built(config, tokens=64, **changes):
    text = json.dumps(config)
    return build_from_config(text, {"sequence_length": tokens, **changes})


def test_an_output_of_its_own_is_counted_as_in_the_checkpoint():
    assert _built(FLAN_T5_BASE).parameters == 247_577_856


def test_a_decoder_reads_source_and_target():
    tokens, hidden, inner = 64, 768, 2048
    model = _built(FLAN_T5_BASE, tokens)
    # Products of weights: four matrices an attention, three of the gated part.
    encoder = 4 * hidden**2 + 3 * hidden * inner
    weights = 12 * (2 * encoder + 4 * hidden**2) + hidden * 32128
    scores = 36 * 2 * tokens * hidden  # of 36 attentions, two products
    assert model.forward_flop() == pytest.approx(2 * tokens * (weights + scores))
    names = [layer.name for layer in model.layers[1:-1]]
    assert names == ["encoder block"] * 12 + ["decoder block"] * 12
    assert model.notes == ("each sample has 64 encoder tokens and as many decoder tokens",)


def test_both_sides_have_a_number_of_layers():
    with pytest.raises(ValueError, match="layers: the 24 layers are split between"):
        _built(FLAN_T5_BASE, layers=12)


def _block(attention, feed_forward):
    return {"attention": attention, "ffn": feed_forward}


def test_every_block_of_a_search_has_its_own_parts():
    hidden, words = 1024, 1000
    none, matrix = {"no_op": True}, {"replace_with_linear": True}
    config = {
        "model_type": "nemotron-nas",
        "hidden_size": hidden,
        "num_attention_heads": 8,
        "num_hidden_layers": 5,
        "vocab_size": words,
        "block_configs": [
            _block({"n_heads_in_group": 4}, {"ffn_mult": 2.625}),  # 1792
            _block(none, {"ffn_mult": 1.3}),  # 887, rounded up to 1024
            _block(matrix, none),
            _block(none, none),
            _block({"n_heads_in_group": 8}, matrix),
        ],
    }
    attention = 2 * hidden**2 + hidden  # queries and output, and the norm
    heads = 2 * hidden * 128
    parts = (
        *(attention + 2 * heads, 3 * hidden * 1792 + hidden),
        *(3 * hidden * 1024 + hidden, hidden**2 + hidden),
        *(attention + heads, hidden**2 + hidden),
    )
    model = _built(config)
    assert model.parameters == sum(parts) + 2 * words * hidden + hidden
    assert model.num_blocks == 4
    with pytest.raises(ValueError, match=r"block_configs: \[3\] is not a list of obj"):
        _built(config | {"block_configs": [3]})


def test_a_layer_of_kimi_k3_has_the_parameters_of_its_tensors():
    hidden, inner, latent = 7168, 96 * 128, 3584
    state = 5 * hidden * inner + 3 * 4 * inner  # q, k, v, gate, output; convolutions
    state += 128 * hidden + inner * 128 + 96 + inner + 96 * hidden + 128  # decay, beta
    experts = 896 * 3 * 3072 * latent + 896 * hidden
    experts += 2 * hidden * latent + latent + 3 * 6144 * hidden  # latent, shared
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
    model = _built(config)
    assert [layer.name for layer in model.layers[1:5]] == [
        *("state dense block", "state block", "state block", "block")
    ]
    assert model.layers[2].parameters == state + experts + 6 * hidden  # norms, mixing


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
def test_networks_of_images_lead_to_the_catalogue(config, message):
    with pytest.raises(ValueError, match=message):
        _built(config)


def test_a_head_that_is_not_its_own_is_said():
    config = {
        "model_type": "roberta",
        "architectures": ["RobertaForSequenceClassification"],
        "hidden_size": 24,
        "intermediate_size": 48,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "vocab_size": 50,
    }
    note = "RobertaForSequenceClassification: modelled with a language-modelling"
    assert _built(config).notes[0].startswith(note)
