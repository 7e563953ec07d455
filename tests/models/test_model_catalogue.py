"""Catalogue names, overrides and their error messages."""

import subprocess
import sys

import pytest

from rehearsal.models.catalogue import (
    FAMILIES,
    UnknownModel,
    create_model,
    describe_model,
    model_names,
)
from rehearsal.models.operators import Split

DIMENSIONS = {"layers": 2, "hidden": 64, "heads": 4, "sequence_length": 128, "vocabulary": 1000}


def test_every_catalogue_model_builds_and_has_a_matching_description():
    for name in model_names():
        model, description = create_model(name), describe_model(name)
        assert name == model.name == description.name
        assert model.parameters == description.parameters
        assert description.source


def test_custom_model_of_each_family_builds_when_all_dimensions_are_given():
    for family in ("gpt", "bert"):
        assert family == create_model(family, DIMENSIONS).name
    assert create_model("llama", DIMENSIONS | {"feed_forward": 96}).name == "llama"
    assert create_model("mine", {"family": "mlp", "widths": [4, 2]}).name == "mine"
    lstm_dimensions = {"layers": 4, "hidden": 1024, "sequence_length": 35}
    assert create_model("lstm", lstm_dimensions | {"vocabulary": 1000}).num_blocks == 4


def test_hidden_size_override_also_resizes_the_gpt2_mlp():
    model = create_model("gpt2", {"layers": 3, "hidden": 64, "heads": 4, "vocabulary": 100})
    # Feed-forward follows as 4 h; 1024 positions stay.
    expected = 3 * (12 * 64**2 + 13 * 64) + (100 + 1024) * 64 + 2 * 64
    assert expected == model.parameters
    assert model.num_blocks == 3


def test_longer_sequence_extends_the_position_table():
    short = create_model("gpt2", {"sequence_length": 256})
    long = create_model("gpt2", {"sequence_length": 2048})
    assert create_model("gpt2").parameters == short.parameters
    assert long.parameters - short.parameters == 1024 * 768


def test_heads_override_keeps_gqa_kv_heads_and_updates_mha_kv_heads():
    # Grouped: 16 query heads of 512 over 8 key-value heads keep k and v 8 x 512 wide.
    gqa_qkv = create_model("llama2-70b", {"heads": 16}).layers[1].operators[1]
    assert gqa_qkv.out_features == 8192 + 2 * 8 * 512
    mha_qkv = create_model("llama2-7b", {"heads": 16}).layers[1].operators[1]
    assert mha_qkv.out_features == 3 * 4096


@pytest.mark.parametrize(
    ("name", "overrides", "message"),
    [
        ("gpt2", {"heads": 7}, r"heads: hidden size 768 is not divisible by 7"),
        ("llama2-70b", {"kv_heads": 7}, r"kv_heads: 64 .* not divisible by 7"),
        ("gpt2", {"layers": 0}, r"layers: 0 is below 1"),
        ("gpt2", {"layers": 2.0}, r"layers: 2\.0 is not an integer"),
        ("gpt2", {"depth": 2}, r"depth: does not apply .*; gpt2 accepts layers, hidden"),
        ("resnet50", {"layers": 2}, r"layers: .*resnet50 accepts image, thinning"),
        ("googlenet", {"image": 64}, r"image: .*googlenet has fixed dimensions"),
        ("alexnet", {"image": 32}, r"image: a kernel of size 3 .* maps of 1 x 1"),
        ("llama2-7b", {"hidden": 64}, r"feed_forward: 11008 was chosen for hidden size 4096"),
        ("gpt", {"layers": 2}, r"hidden: missing; gpt needs layers, hidden"),
        ("llama", DIMENSIONS, r"feed_forward: missing; llama needs"),
        ("mlp", {}, r"widths: missing"),
        ("mlp", {"widths": "784"}, r"widths: '784' is not a list"),
        ("mlp", {"widths": [784]}, r"widths: \[784\] needs at least"),
        ("mlp", {"widths": [784, 0]}, r"widths: 0 is below 1"),
        ("mlp", {"layers": 2}, r"layers: does not apply.*mlp accepts widths"),
        ("gpt2", {"family": "gpt"}, r"family: gpt2 is a catalogue model"),
        ("mine", {"family": "rnn"}, r"family: 'rnn' is not one of gpt, bert, llama, mlp"),
    ],
)
def test_invalid_override_raises_error_naming_the_key_and_a_fix(name, overrides, message):
    with pytest.raises(ValueError, match=message):
        create_model(name, overrides)


def test_unknown_model_name_raises_error_suggesting_similar_names():
    with pytest.raises(UnknownModel, match=r"unknown model 'resnet-50'; nearest: resnet50"):
        create_model("resnet-50")
    with pytest.raises(UnknownModel, match=r"known: lenet-5"):
        create_model("zzzzz")
    with pytest.raises(UnknownModel, match=r"nearest: gpt3-175b"):
        describe_model("gpt3")


@pytest.mark.parametrize("family", FAMILIES)
def test_describe_model_rejects_a_family_name(family):
    with pytest.raises(ValueError, match="missing"):
        describe_model(family)


def test_importing_the_catalogue_loads_no_numpy_torch_scipy_or_pydantic():
    code = (
        "import sys, rehearsal.models.catalogue;"
        "print(sorted({'numpy', 'torch', 'scipy', 'pydantic'} & set(sys.modules)))"
    )
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert process.stdout.strip() == "[]"


def test_identical_layers_of_a_model_share_one_layer_object():
    assert len({id(layer) for layer in create_model("gpt3-175b").layers}) == 3
    # The stem, the head, and a first and a repeated block per stage.
    assert len({id(layer) for layer in create_model("resnet152").layers}) == 10
    # Without bottlenecks the first stage changes nothing.
    assert len({id(layer) for layer in create_model("resnet34").layers}) == 9
    # conv3_2 and conv3_3 of VGG-19 are equal, as are those of the groups after it;
    # the groups at 28 and at 14 pixels differ.
    assert len({id(layer) for layer in create_model("vgg19").layers}) == 16


# Models with skip connections or layers without a GEMM have their own test files.
BRANCHING_MODELS = ("unet", "amoebanet", "dlrm", "le2012", "coates", "lstm-imdb")


@pytest.mark.parametrize("name", [n for n in model_names() if not n.startswith(BRANCHING_MODELS)])
def test_each_layers_output_size_equals_the_next_layers_input_size(name):
    model = create_model(name)
    if model.tokens_per_sample > 1:
        streams = model.shape.streams if model.shape else 1
        hidden_elements = model.layers[0].output_elements * streams
        assert {hidden_elements} == {layer.output_elements for layer in model.layers[1:-1]}
        return
    for layer, next_layer in zip(model.layers, model.layers[1:], strict=False):
        reader = next(
            op
            for op in next_layer.operators
            if hasattr(op, "input_elements") or hasattr(op, "in_features")
        )
        if next_layer is model.layers[-1] and "head" in next_layer.name:
            continue  # A pooling comes first.
        input_elements = getattr(reader, "input_elements", None) or reader.in_features
        assert input_elements == layer.output_elements


def test_gpt2_has_embedding_and_head_layers_while_vgg16_has_only_blocks():
    assert sorted(
        {layer.role for layer in create_model("gpt2").layers},
        key=["embedding", "block", "head"].index,
    ) == ["embedding", "block", "head"]
    assert {"block"} == {layer.role for layer in create_model("vgg16").layers}
    assert all(
        op.split is Split.NONE for layer in create_model("vgg16").layers for op in layer.operators
    )
