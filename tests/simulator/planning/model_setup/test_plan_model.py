"""Models that a plan defines by explicit dimensions or by a `config.json`."""

import json
import tomllib
from pathlib import Path

import pytest

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.model_setup.model_builder import tp_sharded_dimensions
from rehearsal.simulator.planning.plan import Plan
from tests.paths import TESTS_DIR

CONFIG_DIR = TESTS_DIR / "models" / "configs"
LLAMA_CONFIG = CONFIG_DIR / "llama-3.1-8b.json"


def make_plan_sections(**model) -> dict:
    return {
        "model": model,
        "batch": {"global": 8, "micro": 1},
        "cluster": {"device": "h100-sxm5-80gb"},
    }


def write_plan(folder: Path, model: str) -> Path:
    path = folder / "plan.toml"
    other_sections = "[batch]\nglobal = 8\nmicro = 1\n[cluster]\ndevice = 'h100-sxm5-80gb'\n"
    path.write_text(f"[model]\n{model}\n{other_sections}")
    return path


@pytest.fixture
def config_plan(tmp_path) -> Plan:
    (tmp_path / "config.json").write_text(LLAMA_CONFIG.read_text())
    return Plan.load(write_plan(tmp_path, 'file = "config.json"\nsequence_length = 2048'))


def test_model_file_is_resolved_relative_to_the_plan(config_plan, tmp_path):
    model = config_plan.build_model()
    assert (model.parameters, model.tokens_per_sample) == (8_030_261_248, 2048)
    assert config_plan.model.file == str(tmp_path / "config.json")


def test_plan_with_config_json_builds_the_same_model_after_dump_and_replace(config_plan):
    reloaded = Plan.from_mapping(tomllib.loads(config_plan.dump()))
    assert reloaded == config_plan
    assert reloaded.content_hash == config_plan.content_hash
    assert reloaded.build_model() is config_plan.build_model()
    shallow_plan = config_plan.replace({"model.layers": 4})
    assert shallow_plan.build_model().num_blocks == 4
    assert shallow_plan.replace({"model.layers": None}) == config_plan
    catalogue_plan = config_plan.replace({"model.file": None, "model.name": "llama3-8b"})
    assert catalogue_plan.build_model().parameters == 8_030_261_248


def test_content_hash_ignores_the_model_file_path(config_plan, tmp_path):
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner" / "mine.json").write_text(LLAMA_CONFIG.read_text())
    moved_plan = config_plan.replace({"model.file": str(tmp_path / "inner" / "mine.json")})
    assert moved_plan.content_hash == config_plan.content_hash


def test_editing_the_model_file_changes_the_built_model_and_content_hash(config_plan, tmp_path):
    old_hash = config_plan.content_hash
    content = json.loads(LLAMA_CONFIG.read_text()) | {"num_hidden_layers": 3}
    (tmp_path / "config.json").write_text(json.dumps(content))
    assert config_plan.build_model().num_blocks == 3
    assert config_plan.content_hash != old_hash


def test_invalid_config_json_error_points_at_the_model_file_key(tmp_path):
    content = json.loads(LLAMA_CONFIG.read_text()) | {"hidden_size": None}
    (tmp_path / "config.json").write_text(json.dumps(content))
    with pytest.raises(PlanError) as exc_info:
        Plan.load(write_plan(tmp_path, 'file = "config.json"\nsequence_length = 2048'))
    (issue,) = exc_info.value.faults
    assert (issue.line, issue.key) == (2, "model.file")
    assert issue.problem == "config.json: hidden_size: is missing"


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"\xff\xfe{", "config.json is not UTF-8 text in line 1; save it as UTF-8"),
        (b"\xe9", "config.json is not UTF-8 text in line 1; save it as UTF-8"),
        (b" " * 1_000_001, "config.json is larger than 1 MB"),
    ],
)
def test_binary_or_oversized_model_file_is_rejected(tmp_path, content, problem):
    (tmp_path / "config.json").write_bytes(content)
    with pytest.raises(PlanError) as exc_info:
        Plan.load(write_plan(tmp_path, 'file = "config.json"'))
    assert [issue.problem for issue in exc_info.value.faults] == [problem]


def test_expert_keys_turn_llama_into_an_moe_model():
    model_section = {"family": "llama", "layers": 2, "hidden": 64, "heads": 4, "vocabulary": 100}
    model_section |= {"sequence_length": 32, "feed_forward": 96, "experts": 4, "top_k": 2}
    model_section |= {"dense_layers": 1, "shared_experts": 1, "capacity_factor": 1.25}
    plan = Plan.from_mapping(make_plan_sections(**model_section))
    assert plan.model.capacity_factor == 1.25
    model = plan.build_model()
    assert [layer.expert_parameters for layer in model.layers] == [*(0, 0, 4 * 3 * 64 * 96, 0)]
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


def test_mla_keys_give_llama_latent_attention():
    model_section = {"name": "llama2-7b", "kv_lora_rank": 512, "qk_nope_head_dim": 128}
    model_section |= {"qk_rope_head_dim": 64, "v_head_dim": 128}
    model = Plan.from_mapping(make_plan_sections(**model_section)).build_model()
    assert model.family == "llama with latent attention, flash attention"


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (
            "deepseek-v3",
            {
                "vocabulary": 129280,
                "heads": 128,
                "feed_forward": 18432,
                "expert_feed_forward": 2048,
                "shared width": 2048,
            },
        ),
        (
            "qwen3-30b-a3b",
            {"vocabulary": 151936, "heads": 32, "expert_feed_forward": 768, "kv_heads": 4},
        ),
        ("llama3-8b", {"vocabulary": 128256, "heads": 32, "feed_forward": 14336, "kv_heads": 8}),
    ],
)
def test_tp_sharded_dimensions_are_vocabulary_heads_and_mlp_widths(name, expected):
    assert expected == tp_sharded_dimensions(
        Plan.from_mapping(make_plan_sections(name=name)).build_model()
    )


@pytest.mark.parametrize("model", [{"name": "gpt2"}, {"name": "gpt3-175b"}])
def test_disabling_dropout_removes_only_dropout_operators(model):
    with_dropout = Plan.from_mapping(make_plan_sections(**model)).build_model()
    without_dropout = Plan.from_mapping(make_plan_sections(**model, dropout=False)).build_model()
    assert without_dropout.parameters == with_dropout.parameters

    def operator_names(built_model):
        block = next(layer for layer in built_model.layers if layer.role == "block")
        return [operator.name for operator in block.operators]

    assert [
        name for name in operator_names(with_dropout) if "dropout" not in name
    ] == operator_names(without_dropout)
    assert operator_names(with_dropout) != operator_names(without_dropout)
