"""The data file of open-weight models, and the names under which its models are found.

Building every model in transformers takes too long, so the counts are stored, and one model of each
type is rebuilt. After adding a model, run `python -m
tests.models.built_in.test_open_weight_models`.
"""

import json
import re
import tomllib
from pathlib import Path

import pytest

from rehearsal.models.built_in.hf_model_ids import (
    catalogue_name,
    catalogue_shapes,
    guess_catalogue_name,
)
from rehearsal.models.built_in.open_weight_models import DATA_FILE, OPEN_WEIGHT_MODELS, build_config
from rehearsal.models.catalogue import create_model
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.model_types import language_model_config
from rehearsal.simulator.interop.exporting.transformers_config import (
    build_transformers_config,
    get_class_suffix,
)
from rehearsal.simulator.planning.model_setup.model_builder import (
    build_model,
    tp_sharded_dimensions,
)
from rehearsal.simulator.planning.sections.model import ModelSection
from tests.programs.command_line import build_parser

NAMES = [record.name for record in OPEN_WEIGHT_MODELS]
NAME_BY_TYPE = {build_config(name)["model_type"]: name for name in reversed(NAMES)}
COUNTS_FILE = Path(__file__).with_name("open-weight-counts.json")
STORED_COUNTS = json.loads(COUNTS_FILE.read_text("utf-8"))
BILLIONS = {
    # THUDM/slime, the file names in scripts/models.
    "glm4.5": 355,
    "glm4.5-air": 106,
    "glm4.7-flash": 30,
    "glm5": 744,
    "glm5.2": 744,
    # OpenGVLab/InternVL, README.md.
    "internvl3.5-1b": 1.1,
    "internvl3.5-2b": 2.3,
    "internvl3.5-4b": 4.7,
}
"""Published sizes that a name does not state, or rounds down."""
NAMED_WITHOUT_EMBEDDINGS = {"gemma-2b", "gemma-7b", "gemma2-2b", "llama3.2-1b"}


def count_parameters(name):
    keys = {"images_per_sample": 1} if catalogue_shapes()[name].vision else {"load_encoders": False}
    model = build_model(ModelSection(name=name, **keys))
    return model.parameters + model.frozen_parameters


def build_in_transformers(name):
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    settings = build_config(name)
    model_type = settings.pop("model_type")
    if "text_config" not in settings:
        model_type = {"gemma3": "gemma3_text", "kimi_k2": "deepseek_v3"}.get(model_type, model_type)
    if settings.get("q_lora_rank") == 0:  # TOML has no null
        settings["q_lora_rank"] = None
    config = transformers.AutoConfig.for_model(model_type, **settings)
    task = "ImageTextToText" if "vision_config" in settings else "CausalLM"
    with torch.device("meta"):
        return getattr(transformers, f"AutoModelFor{task}").from_config(config)


def count_in_transformers(name):
    """Count a model's trainable parameters, without the encoders that no plan can run."""
    model = build_in_transformers(name)
    modules = [model]
    if catalogue_shapes()[name].unmodelled_encoders:
        modules = [model.get_decoder(), model.get_output_embeddings()]
    weights = {weight for module in modules for weight in module.parameters()}
    return sum(weight.numel() for weight in weights if weight.requires_grad)


@pytest.mark.extras
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "name",
    [name for name in NAME_BY_TYPE.values() if catalogue_shapes()[name].unmodelled_encoders],
)
def test_idle_encoders_have_most_of_their_weights_in_transformers(name):
    total = sum(weight.numel() for weight in build_in_transformers(name).parameters())

    counted = build_model(ModelSection(name=name)).frozen_parameters

    assert 0 <= total - STORED_COUNTS[name] - counted < 0.22e9  # their embeddings and projectors


@pytest.mark.extras
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", NAME_BY_TYPE.values())
def test_stored_count_matches_the_installed_transformers(name):
    assert count_in_transformers(name) == STORED_COUNTS[name]


@pytest.mark.parametrize("name", NAMES)
def test_parameter_count_matches_transformers(name):
    config = language_model_config(HfConfig(build_config(name))).content
    not_modelled = 0
    if cross_attention_layers := config.get("cross_attention_layers"):
        # Embeddings of 8 special tokens; two gates and two head norms in each such block.
        not_modelled = 8 * config["hidden_size"] + len(cross_attention_layers) * (2 + 2 * 128)
        not_modelled += 3 + 2 * 8  # the gates of the encoder's positions and global blocks
    if name == "mistral-large4":  # a learned change of each RoPE frequency
        not_modelled = config["qk_rope_head_dim"] // 2
    assert count_parameters(name) + not_modelled == STORED_COUNTS[name]


def test_parameter_counts_match_the_sizes_in_the_names():
    stated = {
        name: float(size[1]) / (1000 if size[2] == "m" else 1)
        for name in {*NAMES} - NAMED_WITHOUT_EMBEDDINGS
        if (size := re.search(r"-([\d.]+)([bm])\b", name))
    } | BILLIONS
    counted = {name: create_model(name).parameters / 1e9 for name in stated}
    named_with_encoder = ("internvl", "qwen2-vl-2b")
    counted |= {
        name: STORED_COUNTS[name] / 1e9 for name in stated if name.startswith(named_with_encoder)
    }
    assert counted == pytest.approx(stated, rel=0.15)


def test_lazy_loader_finds_every_table_of_the_data_file():
    assert list(tomllib.loads(DATA_FILE.read_text("utf-8"))) == NAMES


@pytest.mark.parametrize(
    ("repository", "name"),
    [
        ("Qwen/Qwen3.5-9B", "qwen3.5-9b"),
        ("Qwen/Qwen3.6-35B-A3B", "qwen3.5-35b-a3b"),
        ("Qwen/Qwen2-VL-7B-Instruct", "qwen2-vl-7b"),
        ("Qwen/Qwen3-VL-8B-Instruct", "qwen3-vl-8b"),
        ("Qwen/Qwen2.5-Omni-7B", "qwen2.5-omni-7b"),
        ("google/gemma-4-E2B-it", "gemma4-e2b"),
        ("google/gemma-4-26B-A4B", "gemma4-26b-a4b"),
        ("zai-org/GLM-4.5", "glm4.5"),
        ("zai-org/GLM-4.5V", "glm4.5v"),
        ("ZhipuAI/GLM-4.5-Air", "glm4.5-air"),
        ("zai-org/GLM-4.7-Flash", "glm4.7-flash"),
        ("zai-org/GLM-5", "glm5"),
        ("zai-org/GLM-5.3", "glm5.2"),
        ("zai-org/GLM-5.3-Flash", "glm5.3-flash"),
        ("Qwen/Qwen3.8-Flash-Next", "qwen3.8-flash-next"),
        ("meta-models/Muse-Glimmer-30B", "muse-glimmer-30b"),
        ("meta-models/Muse-Spark-Open-816B-A42B", "muse-spark-816b-a42b"),
        ("tencent/Hy4", "hy4"),
        ("tencent/Hy4-preview", "hy4-preview"),
        ("deepseek-ai/DeepSeek-V3.2-Exp", "deepseek-v3.2"),
        ("moonshotai/Kimi-K2.5", "kimi-k2.5"),
        ("LLM-Research/Llama-4-Maverick-17B-128E-Instruct", "llama4-maverick"),
        ("mistralai/Ministral-3-3B-Reasoning-2512", "ministral3-3b"),
        ("mistralai/Mistral-Small-3.1-24B-Instruct-2503", "mistral-small3.1-24b"),
        ("allenai/Olmo-3-1025-7B", "olmo3-7b"),
        ("allenai/Olmo-3-32B-Think", "olmo3-32b"),
        ("nvidia/NVIDIA-Nemotron-3-Nano-30B-A3B-BF16", "nemotron3-nano-30b-a3b"),
        ("HuggingFaceTB/SmolLM3-3B-Base", "smollm3-3b"),
        ("MiniMaxAI/MiniMax-M2", "minimax-m2"),
        ("OpenGVLab/InternVL3_5-8B-HF", "internvl3.5-8b"),
        ("llava-hf/llava-1.5-7b-hf", "llava1.5-7b"),
        ("llava-hf/llava-v1.6-mistral-7b-hf", None),
        ("OpenGVLab/InternVL3_5-GPT-OSS-20B-A4B-Preview", None),
        ("Qwen/Qwen2-Audio-7B-Instruct", None),
        ("Qwen/Qwen3-TTS-12Hz-1.7B-Base", None),
        ("google/gemma-3n-E2B-it", None),
        ("tiiuae/Falcon-H1-7B-Base", "falcon-h1-7b"),
        ("tiiuae/Falcon-3-7B", None),
        ("tiiuae/falcon-mamba-7b", None),
        ("zai-org/GLM-5-Flash", None),
        ("AIDC-AI/Ovis1.6-Gemma2-9B", None),
    ],
)
def test_repository_and_its_folder_name_the_same_model(repository, name):
    folder = f"./weights/{repository.partition('/')[2]}"
    assert catalogue_name(repository) == guess_catalogue_name(folder) == name


def test_repository_whose_layers_differ_from_the_catalogue_is_only_guessed():
    repository = "mistralai/Mistral-Large-4-1T-A52B"
    assert catalogue_name(repository) is None
    assert guess_catalogue_name(repository) == "mistral-large4"


def test_name_with_underscores_is_never_taken_for_another_model():
    guesses = {name: guess_catalogue_name(f"/runs/{re.sub('[.-]', '_', name)}") for name in NAMES}
    assert {name: guess for name, guess in guesses.items() if guess not in {name, None}} == {}
    assert all(guesses[name] for name in ("qwen3.5-0.8b", "qwen3-1.7b", "kimi-k2.5", "glm4.5v"))


@pytest.mark.parametrize(
    "name", ["llama4-scout", "gemma4-31b", "kimi-k2.5", "ministral3-8b", "qwen2.5-omni-7b"]
)
def test_model_records_the_encoder_that_cannot_run(name):
    assert "vision" in " ".join(create_model(name).shape.unmodelled_encoders)


def test_lora_targets_have_the_names_of_the_model_type():
    section = ModelSection(name="pythia-1b", lora_rank=8, lora_targets=["query_key_value"])
    assert build_model(section).parameters == 16 * 8 * (2048 + 3 * 2048)


@pytest.mark.extras
@pytest.mark.parametrize("name", NAME_BY_TYPE.values())
def test_exported_language_model_has_a_class_in_transformers(name):
    auto = pytest.importorskip("transformers.models.auto.modeling_auto")
    types_by_suffix = {
        "CausalLM": auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
        "ImageTextToText": auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
    }
    model = create_model(name)
    config = build_transformers_config(ModelSection(name=name), model)
    assert config["model_type"] in types_by_suffix[get_class_suffix(model.shape)]


@pytest.mark.parametrize("attention", ["flash", "materialized"])
@pytest.mark.parametrize(("name", "kv_heads"), [("gemma4-12b", 1), ("qwen3.5-9b", 4)])
def test_tp_splits_the_kv_heads_that_all_blocks_have(name, kv_heads, attention):
    model = create_model(name, {"attention": attention})
    assert tp_sharded_dimensions(model)["kv_heads"] == kv_heads


if __name__ == "__main__":
    build_parser(__doc__).parse_args()
    counts = {name: count_in_transformers(name) for name in NAMES}
    COUNTS_FILE.write_text(json.dumps(counts, indent=2) + "\n", "utf-8")
