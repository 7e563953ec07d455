"""`model.parameters` and `run.tokens_per_parameter`, and the parts that must follow them."""

from __future__ import annotations

import json
import re

import pytest

from rehearsal import Plan, PlanError, export_one_rank, export_plan, import_plan, scale, simulate
from rehearsal.models.built_in.open_weight_models import build_config
from rehearsal.simulator.planning.variants import list_scaled_dimensions
from rehearsal.simulator.prediction.job_identity import job_sizes
from rehearsal.simulator.prediction.resolve import resolve_plan

CLUSTER = {"device": "h100", "nodes": 2, "gpus_per_node": 8}
JOB = {"global_": 32, "micro": 1, "zero": 3, "sequence_length": 2048, **CLUSTER}
PLAN = Plan(model="llama3-8b", **JOB)
SCALED = PLAN.replace(parameters="14B")


def test_a_scaled_model_says_so_and_survives_a_file(tmp_path):
    result = simulate(SCALED)
    assert result.parameters == result.to_json()["parameters"] == pytest.approx(14e9, rel=0.02)
    assert "llama3-8b scaled to 14 B on 16 GPUs" in result.text()
    path = tmp_path / "plan.toml"
    path.write_text(SCALED.dump())
    assert Plan.load(path) == SCALED
    assert SCALED.content_hash != PLAN.replace(parameters=15e9).content_hash
    assert job_sizes(resolve_plan(SCALED)) != job_sizes(resolve_plan(PLAN))


def test_its_own_size_gives_the_model_itself():
    own = PLAN.replace(parameters=8e9).build_model()
    assert (own.name, own.shape) == ("llama3-8b", PLAN.build_model().shape)


def test_a_config_and_a_family_scale_as_the_catalogues_model_does(tmp_path):
    path = tmp_path / "config.json"
    path.write_text(json.dumps(build_config("qwen3-8b")))
    from_file = SCALED.replace({"model.name": None, "model.file": str(path)})
    assert simulate(from_file).parameters == simulate(SCALED.replace(name="qwen3-8b")).parameters
    shape = PLAN.build_model().shape
    names = ("family", "layers", "hidden", "heads", "kv_heads", "feed_forward", "vocabulary")
    dimensions = {f"model.{name}": getattr(shape, name) for name in names}
    custom = SCALED.replace({"model.name": None, **dimensions})
    assert simulate(custom).parameters == simulate(SCALED).parameters


def test_written_traits_stay():
    shape = SCALED.replace(vocabulary=32000, tied_embeddings=True).build_model().shape
    assert (shape.vocabulary, shape.tied) == (32000, True)


def test_written_dimensions_give_the_same_prediction():
    written = SCALED.replace(list_scaled_dimensions(SCALED))
    assert written.model.parameters is None
    assert simulate(written).step_time_s == simulate(SCALED).step_time_s


@pytest.mark.parametrize(
    ("model", "problem"),
    [
        ('name = "resnet50"\nparameters = 1e9', "resnet50 is not a transformer"),
        ('name = "qwen3.5-9b"\nparameters = 2e6', "cannot be scaled to 2 M"),
        ('name = "llama3-8b"\nparameters = "8 GB"', 'write 30e9 or "30B"'),
        ('name = "llama3-8b"\nparameters = 30', "from 100 K to 100 T"),
    ],
)
def test_a_size_that_cannot_be_had_is_one_error_at_its_line(tmp_path, model, problem):
    path = tmp_path / "plan.toml"
    path.write_text(f'[model]\n{model}\n[batch]\nglobal = 8\n[cluster]\ndevice = "h100"\n')
    with pytest.raises(
        PlanError, match=rf"plan.toml:3:\d+: model.parameters: .*{problem}"
    ) as error:
        Plan.load(path)
    assert len(error.value.faults) == 1


def test_exports_train_the_scaled_model(tmp_path):
    path = tmp_path / "job.sh"
    path.write_text(export_plan(SCALED.replace(library="megatron-lm", zero=1, tensor=4)))
    shape = SCALED.build_model().shape
    assert f"--hidden-size {shape.hidden}" in path.read_text()
    assert import_plan(path).plan.build_model().parameters == SCALED.build_model().parameters
    # No checkpoint has these dimensions.
    assert "--model_name_or_path MODEL" in export_plan(SCALED.replace(library="hf-fsdp"))


def test_one_rank_has_the_scaled_width_and_fewer_layers():
    script = export_one_rank(SCALED.replace(library="hf-fsdp"))
    shape = SCALED.build_model().shape
    assert {*re.findall(r'"hidden_size": (\d+)', script)} == {str(shape.hidden)}
    assert max(map(int, re.findall(r'"num_hidden_layers": (\d+)', script))) < shape.layers


@pytest.mark.parametrize("changes", [{}, {"lora_rank": 8}, {"name": "qwen3-30b-a3b"}])
def test_tokens_per_parameter_count_all_experts_but_no_adapters(changes):
    plan = SCALED.replace(**changes)
    result = simulate(plan.replace(tokens_per_parameter=20))
    assert result.parameters == pytest.approx(14e9, rel=0.02)
    assert result.duration_s == simulate(plan.replace(tokens=20 * result.parameters)).duration_s


def test_tokens_per_parameter_exclude_other_lengths():
    with pytest.raises(PlanError, match=r"cannot be combined with run\.tokens_per_parameter"):
        PLAN.replace(tokens=1e9, tokens_per_parameter=20)


def test_a_sweep_finds_the_largest_model_for_a_cost():
    plan = PLAN.replace(tokens_per_parameter=20, price=2)
    sweep = scale(plan, {"parameters": "500M,4B..16B"}, within={"cost": 20_000})
    sizes = [row["parameters"] for row in sweep.rows]
    assert sizes == pytest.approx([0.5e9, 4e9, 8e9, 16e9], rel=0.02)
    (threshold,) = sweep.thresholds
    costs = [simulate(plan.replace(parameters=x * threshold.value)).cost_usd for x in (1, 1.03)]
    assert costs[0] <= 20_000 < costs[1]


def test_a_table_shows_the_size_where_models_differ():
    assert "8.19 B" in scale(PLAN, {"model.name": ["llama3-8b", "qwen3-8b"]}).text()
    assert "8.03 B" not in scale(PLAN, {"micro": [1, 2]}).text()
