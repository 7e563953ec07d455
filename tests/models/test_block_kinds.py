"""What blocks beside plain attention cost: states, choices of keys, mixed networks."""

import json
from pathlib import Path

import pytest

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.huggingface import build_from_config
from rehearsal.models.key_choice import KeyScores
from rehearsal.models.recurrence import ChunkedScan, Recurrence
from rehearsal.models.work import Share

HYBRID = {
    "model_type": "nemotron_h",
    "hybrid_override_pattern": "MM*-ME",
    "hidden_size": 64,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "vocab_size": 128,
    "intermediate_size": 96,
    "mamba_num_heads": 8,
    "mamba_head_dim": 16,
    "ssm_state_size": 32,
    "n_groups": 2,
    "n_routed_experts": 8,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 24,
}


def _flop(works):
    return sum(work.flop for work in works)


@pytest.mark.parametrize(
    ("rule", "a_token"),
    [
        # A chunk's scores and what they weigh; the state written and read.
        ("decay", 64 * 32 + 64 * 16 + 2 * 32 * 16),
        # Also the scores of keys among themselves, and keys and values corrected.
        ("delta", 3 * 64 * 32 + 2 * 64 * 16 + 3 * 32 * 16),
    ],
)
def test_a_scan_multiplies_within_chunks_and_with_the_state(rule, a_token):
    recurrence = Recurrence(rule, heads=8, width=16, groups=2, state=32, chunk=64)
    scan = ChunkedScan("state", 1024, recurrence)
    forward, backward = scan.forward(Share(3)), scan.backward_input(Share(3))
    assert _flop(forward) == pytest.approx(2 * 3 * 1024 * 8 * a_token)
    assert _flop(backward) == pytest.approx(2 * _flop(forward))
    assert _flop(scan.forward(Share(3, tensor=4))) == pytest.approx(_flop(forward) / 4)
    # Queries and keys of two groups, values of eight heads, at two bytes.
    assert scan.saved_bytes(Share(1)) == 2 * 1024 * (2 * 2 * 32 + 8 * 16)


def test_a_scan_grows_with_the_tokens_and_attention_with_their_square():
    def flop(tokens, place):
        model = build_from_config(json.dumps(HYBRID), {"sequence_length": tokens})
        products = ("attention", "grouped")
        works = [w for op in model.layers[place].operators for w in op.forward(Share(1))]
        return _flop(work for work in works if work.kind in products)

    assert flop(4096, 1) == pytest.approx(4 * flop(1024, 1))
    assert flop(4096, 3) == pytest.approx(16 * flop(1024, 3))


def test_operators_that_nothing_executes_say_so():
    torch = pytest.importorskip("torch")
    from rehearsal.calibration.modules.table import Recipe, Uncovered, module_of  # noqa: PLC0415 - needs torch
    from rehearsal.calibration.modules.tensor_options import TensorOptions  # noqa: PLC0415

    model = build_from_config(json.dumps(HYBRID), {"sequence_length": 64})
    recipe = Recipe(TensorOptions(torch.device("cpu"), torch.float32), 0.0)
    scan = next(op for op in model.layers[1].operators if op.name == "state")
    with pytest.raises(Uncovered, match="'state' has no PyTorch implementation"):
        module_of(scan, recipe)


def test_blocks_follow_the_pattern_of_the_file():
    model = build_from_config(json.dumps(HYBRID), {"sequence_length": 64})
    names = [layer.name for layer in model.layers if layer.role == "block"]
    assert names[0] == names[1] == names[4] == "state block"
    assert len(set(map(id, model.layers[1:-1]))) == 4
    longer = build_from_config(json.dumps(HYBRID), {"sequence_length": 64, "layers": 12})
    assert longer.layers[7:-1] == longer.layers[1:7]


def test_an_indexer_scores_every_key_and_leaves_the_chosen():
    scores = KeyScores("index scores", heads=4, tokens=4096, width=32, chosen=512)
    assert _flop(scores.forward(Share(1))) == 2 * 4 * 4096**2 * 32
    assert _flop(scores.backward_input(Share(1))) == 2 * _flop(scores.forward(Share(1)))
    assert scores.saved_bytes(Share(2)) == 2 * 4 * 4096 * 512


def test_what_a_file_has_and_is_not_counted_is_noted():
    inner = HYBRID | {"num_nextn_predict_layers": 1}
    whole = {"text_config": inner, "vision_config": {"hidden_size": 8}}
    model = build_from_config(json.dumps(whole), {"sequence_length": 64})
    assert model.notes == (
        "vision_config not modelled: only the language model is counted",
        "num_nextn_predict_layers = 1 is not applied: set mtp_layers to train them",
    )


def _count(**config):
    return build_from_config(json.dumps(config), {"sequence_length": 64}).parameters


def test_keys_of_first_files_mean_what_later_names_say():
    """Files from before a class was in transformers have names of their own."""
    file = Path(__file__).with_name("transformers-counts.json")
    rows = json.loads(file.read_text("utf-8"))["models"][1::2]
    config = next(r["config"] for r in rows if r["config"]["model_type"] == "glm_moe_dsa")
    every_other = config | {"indexer_types": None, "index_topk_freq": 2}
    assert _count(**every_other) < _count(**config)
    minimax = next(r for r in rows if r["config"]["model_type"] == "minimax_m2")
    asked = minimax["config"] | {"use_qk_norm": True, "shared_intermediate_size": 0}
    assert _count(**asked) == minimax["parameters"]


def test_compressed_attention_meets_a_window_and_keys_that_stand_for_several():
    """Of 4096 tokens: 128 before each; a key for 128, or 64 chosen ones for 4 each."""
    file = Path(__file__).with_name("transformers-counts.json")
    rows = json.loads(file.read_text("utf-8"))["models"]
    config = next(r for r in rows if r["config"]["model_type"] == "deepseek_v4")
    few = config["config"] | {"index_topk": 64, "num_hidden_layers": 4}
    model = build_from_config(json.dumps(few), {"sequence_length": 4096})
    window = 1 - (1 - 128 / 4096) ** 2
    chosen = 1 - (1 - 64 * 4 / 4096) ** 2
    kept = [
        operator.kept
        for layer in model.layers
        for operator in layer.operators
        if isinstance(operator, FlashAttention)
    ]
    assert kept == pytest.approx([*[window + 1 / 128] * 3, window + chosen / 4], rel=1e-12)
