"""Parameter counts equal the published numbers exactly."""

import pytest

from rehearsal.models.built_in.non_transformer_catalogue import NON_TRANSFORMERS
from rehearsal.models.built_in.open_weight_models import OPEN_WEIGHT_MODELS
from rehearsal.models.catalogue import create_model, model_names

PUBLISHED_PARAMETERS = {
    # torchvision 0.28, sum of numel over parameters().
    "alexnet": 61_100_840,
    "vgg11": 132_863_336,
    "vgg16": 138_357_544,
    "vgg19": 143_667_240,
    "resnet18": 11_689_512,
    "resnet34": 21_797_672,
    "resnet50": 25_557_032,
    "resnet101": 44_549_160,
    "resnet152": 60_192_808,
    "inception-v3": 27_161_264,
    "inception-v3-no-aux": 23_834_568,
    # Hugging Face checkpoints, tied weights once.
    "gpt2": 124_439_808,
    "gpt2-medium": 354_823_168,
    "gpt2-large": 774_030_080,
    "gpt2-xl": 1_557_611_200,
    "llama2-7b": 6_738_415_616,
    "llama2-13b": 13_015_864_320,
    "llama2-70b": 68_976_648_192,
    "llama3-8b": 8_030_261_248,
    "llama3-70b": 70_553_706_496,
    "llama3-405b": 405_853_388_800,
    "llama3.1-8b": 8_030_261_248,
    "llama3.1-70b": 70_553_706_496,
    "llama3.3-70b": 70_553_706_496,
    "llama3.1-405b": 405_853_388_800,
    "llama-30b": 32_528_943_616,
    "codellama-7b": 6_738_546_688,
    "codellama-13b": 13_016_028_160,
    "codellama-34b": 33_743_970_304,
    "gemma-2b": 2_506_172_416,
    "gemma-7b": 8_537_680_896,
    "mistral-nemo-12b": 12_247_782_400,
    "phi1.5": 1_418_270_720,
    "phi2": 2_779_683_840,
    "phi3-mini": 3_821_079_552,
    "phi3-medium": 13_960_238_080,
    "phi4-mini": 3_836_021_760,
    "phi4": 14_659_507_200,
    "qwen1.5-0.5b": 463_987_712,
    "qwen1.5-1.8b": 1_836_828_672,
    "qwen1.5-4b": 3_950_369_280,
    "qwen1.5-7b": 7_721_324_544,
    "qwen1.5-14b": 14_167_290_880,
    "qwen1.5-32b": 32_512_218_112,
    "qwen1.5-72b": 72_287_920_128,
    "mixtral-8x7b": 46_702_792_704,
    "mixtral-8x22b": 140_630_071_296,
    "deepseek-v2-lite": 15_706_484_224,
    "deepseek-v2": 235_741_434_880,
    # Of 671,026,419,200 stored, 58 x 256 are routing biases that are set, not trained.
    "deepseek-v3": 671_026_419_200 - 58 * 256,
    "qwen3-30b-a3b": 30_532_122_624,
    "qwen3-235b-a22b": 235_093_634_560,
}

# Published active parameters in billions, and whether they exclude the embedding, as DeepSeek's do
# (arXiv:2405.04434, arXiv:2412.19437).
ACTIVE_BILLIONS = {
    "mixtral-8x7b": (12.9, 0),
    "mixtral-8x22b": (39, 0),
    "deepseek-v2-lite": (2.4, 1),
    "deepseek-v2": (21, 1),
    "deepseek-v3": (37, 1),
    "qwen3-30b-a3b": (3.3, 0),
    "qwen3-235b-a22b": (22, 0),
}

# l, h, and the count in billions that arXiv:2104.04473, table 1 prints.
MEGATRON_SC21 = {
    "megatron-1.7b": (24, 2304, 1.7),
    "megatron-3.6b": (30, 3072, 3.6),
    "megatron-7.5b": (36, 4096, 7.5),
    "megatron-18.4b": (40, 6144, 18.4),
    "megatron-39.1b": (48, 8192, 39.1),
    "megatron-76.1b": (60, 10240, 76.1),
    "megatron-145.6b": (80, 12288, 145.6),
    "megatron-310.1b": (96, 16384, 310.1),
    "megatron-529.6b": (105, 20480, 529.6),
    "megatron-1008b": (128, 25600, 1008.0),
    "gpt3-175b": (96, 12288, 174.6),
    "megatron-22b": (48, 6144, 22.1),
    "megatron-530b": (105, 20480, 529.6),
    "megatron-1t": (128, 25600, 1008.0),
}


@pytest.mark.parametrize(("name", "count"), PUBLISHED_PARAMETERS.items())
def test_parameters_equal_published_count(name, count):
    assert count == create_model(name).parameters


@pytest.mark.parametrize(("name", "published"), ACTIVE_BILLIONS.items())
def test_moe_active_parameter_count_matches_the_published_figure(name, published):
    billions, excludes_embedding = published
    model = create_model(name)
    excluded_parameters = excludes_embedding * model.layers[0].parameters
    active = (model.active_parameters - excluded_parameters) / 1e9
    # Some sources round and some truncate, so allow one unit of the last digit.
    tolerance = 1.0 if isinstance(billions, int) else 0.1
    assert abs(active - billions) < tolerance


@pytest.mark.parametrize("name", ["gpt2", "llama3-8b", "resnet50"])
def test_all_parameters_are_active_without_experts(name):
    model = create_model(name)
    assert model.parameters == model.active_parameters
    assert sum(layer.expert_parameters for layer in model.layers) == 0


@pytest.mark.parametrize(("name", "published_dimensions"), MEGATRON_SC21.items())
def test_megatron_parameter_count_is_the_published_formula_plus_a_final_norm(
    name, published_dimensions
):
    layers, hidden, billions = published_dimensions
    # P = 12 l h^2 (1 + 13 / (12 h) + (V + s) / (12 l h)), arXiv:2104.04473, equation 2, multiplied
    # out. It omits the 2 h parameters of the final norm.
    formula = 12 * layers * hidden**2 + 13 * layers * hidden + (51200 + 2048) * hidden
    count = create_model(name).parameters
    assert formula + 2 * hidden == count
    assert billions == round(formula / 1e9, 1)


@pytest.mark.parametrize(
    ("name", "layers", "hidden", "encoder", "pretraining"),
    [
        # Encoder with pooler (BertModel), and with both heads (BertForPreTraining).
        ("bert-base", 12, 768, 109_482_240, 110_106_428),
        ("bert-large", 24, 1024, 335_141_888, 336_226_108),
    ],
)
def test_bert_parameter_count_includes_encoder_pooler_and_both_heads(
    name, layers, hidden, encoder, pretraining
):
    vocabulary, positions = 30522, 512
    embedding = (vocabulary + positions + 2) * hidden + 2 * hidden
    blocks = layers * (12 * hidden**2 + 13 * hidden)
    pooler = hidden**2 + hidden
    assert encoder == embedding + blocks + pooler
    transform = hidden**2 + hidden + 2 * hidden
    heads = transform + vocabulary + (2 * hidden + 2)
    assert pretraining == encoder + heads
    assert pretraining == create_model(name).parameters


@pytest.mark.parametrize(
    ("name", "dims"),
    [
        # Layers, hidden, feed-forward, width of all keys, vocabulary.
        ("llama2-7b", (32, 4096, 11008, 4096, 32000)),
        ("llama2-70b", (80, 8192, 28672, 1024, 32000)),
        ("llama3-405b", (126, 16384, 53248, 1024, 128256)),
    ],
)
def test_llama_parameter_count_matches_a_manual_count(name, dims):
    layers, hidden, ffn_hidden, kv_width, vocabulary = dims
    attention = 2 * hidden**2 + 2 * hidden * kv_width
    block = attention + 3 * hidden * ffn_hidden + 2 * hidden
    expected = layers * block + 2 * vocabulary * hidden + hidden
    assert expected == create_model(name).parameters


def test_mlp_parameter_count_matches_a_manual_count():
    # 784 x 512 + 512, 512 x 10 + 10
    expected = 407_050
    assert expected == create_model("mlp", {"widths": [784, 512, 10]}).parameters


def test_every_catalogue_model_has_a_reference_parameter_count():
    # Models that torchvision lacks are counted in test_non_transformers.py.
    counted = {*PUBLISHED_PARAMETERS, *MEGATRON_SC21, "bert-base", "bert-large"}
    counted |= {record.name for record in OPEN_WEIGHT_MODELS}  # see test_open_weight_models.py
    assert counted | set(NON_TRANSFORMERS) == set(model_names())
