"""Rehearsal's facts about each architecture, against Transformers' configuration classes."""

import json
import re

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

import transformers

from rehearsal import PlanError, export_plan
from rehearsal.models.huggingface import build_from_config
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.model_types import detect_model_type, find_missing_layers
from rehearsal.models.operators import Split
from rehearsal.models.transformer_layers.hf_tensor_parallel import apply_tp_plan, find_tp_plan
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.model_setup import model_builder
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.calibration.backend.library_validation.library_architectures import (
    build_config,
    build_plan,
    list_architectures,
)
from tests.models.fine_tuning.test_against_peft import build_hf_model

FAILING_TP_PLANS = ("llama4_text", "minicpm5_moe")
MODULE_BY_OPERATOR = {
    "projection": r"\.(self_attn|attn|attention|mixer)\.(o_proj|out_proj|dense)$",
    **dict.fromkeys(
        ("down", "fc2"), r"\.(mlp|feed_forward)\.(down_proj|w2|fc2|fc_out|c_proj|dense_4h_to_h)$"
    ),
    **dict.fromkeys(("shared down", "shared fc2"), r"\.shared_\w+\.down_proj$"),
    "experts down": r"\.experts$",
    "state output": r"\.linear_attn\.out_proj$",
}
SPLIT_AND_GATHER_BY_STYLE = {
    None: (Split.NONE, False),
    "rowwise": (Split.ROW, False),
    "rowwise_split_input": (Split.ROW, True),
    "colwise_gather_output": (Split.COLUMN, True),
}
PARAMETERS = {
    "afmoe": 428_960_544,
    "apertus1p5_text": 587_232_006,
    "aria_text": 2_953_015_296,
    "beam": 1_929_611_152,
    "codegen": 637_632_512,
    "cohere2_moe": 27_414_396_928,
    "cwm": 1_503_700_992,
    "dots1": 1_144_734_048,
    "exaone": 687_894_528,
    "exaone_moe": 864_187_136,
    "flex_olmo": 6_727_913_472,
    "flint": 205_568_864,
    "granite_swa": 246_433_340,
    "granitemoe_swa": 6_727_888_992,
    "granitemoeshared": 6_727_888_896,
    "helium": 261_834_240,
    "hy_v3": 1_065_513_728,
    "hyperclovax": 640_733_184,
    "internlm3": 518_025_216,
    "iquestcoder": 1_504_742_400,
    "jais2": 691_974_400,
    "kolibri1": 323_904_768,
    "laguna": 262_519_584,
    "mellum": 379_974_144,
    "minicpm3": 198_513_152,
    "minicpm5_moe": 252_786_688,
    "ministral": 687_894_528,
    "nemotron": 1_220_628_480,
    "olmo": 640_679_936,
    "olmo_hybrid": 648_411_384,
    "param2moe": 549_534_080,
    "phimoe": 3_934_511_104,
    "sarvam_mla": 1_374_582_272,
    "sarvam_moe": 669_151_616,
    "solar_open": 1_062_432_768,
    "vaultgemma": 243_023_616,
    "youtu": 167_661_568,
}
"""Of the models that transformers 5.27 builds from `build_config`."""


def build_model(model_type):
    return build_from_config(json.dumps(build_config(model_type)), {"sequence_length": 64})


def write_plan(directory, model_type, tensor):
    path = directory / "config.json"
    path.write_text(json.dumps(build_config(model_type)))
    return build_plan(path, tensor)


def test_each_module_is_split_as_in_the_tp_plan_of_transformers():
    ours, theirs = {}, {}
    for name in list_architectures():
        if name in FAILING_TP_PLANS or not detect_model_type(HfConfig({"model_type": name})):
            continue
        tp_plan = transformers.CONFIG_MAPPING[name].base_model_tp_plan
        for layer in apply_tp_plan(build_model(name)).layers:
            for op in layer.operators:
                if pattern := MODULE_BY_OPERATOR.get(op.name):
                    style = next((tp_plan[key] for key in tp_plan if re.search(pattern, key)), None)
                    theirs[name, op.name] = SPLIT_AND_GATHER_BY_STYLE[style]
                    ours[name, op.name] = op.split, getattr(op, "is_gathered", False)
    assert len(ours) > 200
    assert ours == theirs


@pytest.mark.parametrize(
    "name",
    ["bert", "bloom", "falcon", "gpt2", "gpt_bigcode", "mamba", "mamba2", "opt", "stablelm", "t5"],
)
def test_architecture_without_a_tp_plan_has_none(name):
    assert not transformers.CONFIG_MAPPING[name].base_model_tp_plan
    assert find_tp_plan(build_model(name)) is None


def test_variants_have_the_parameters_of_transformers():
    # The routers' untrained biases and a few scalars for each head or layer are not counted.
    counts = {name: build_model(name).parameters for name in PARAMETERS}
    assert counts == pytest.approx(PARAMETERS, abs=144)


@pytest.mark.parametrize(
    ("name", "tensor", "reason"),
    [
        *((name, 2, "no working TP plan") for name in FAILING_TP_PLANS),
        ("glm", 4, "key-value heads"),
    ],
)
def test_export_refuses_tp_that_fails_in_transformers(tmp_path, name, tensor, reason):
    with pytest.raises(PlanError, match=reason):
        export_plan(write_plan(tmp_path, name, tensor), "transformers")


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "name",
    [
        *("aria_text", "axk1", "flint", "granitemoe", "granitemoeshared", "hy_v3", "jamba"),
        *("kolibri1", "laguna", "lara_mini", "lfm2_moe", "lfm3", "mimo_v2_flash", "minicpm5_moe"),
        *("minimax_m3_vl_text", "nanochat", "param2moe", "phimoe", "sarvam_moe"),
    ],
)
def test_lora_on_each_named_module_has_the_parameters_of_peft(tmp_path, name):
    peft = pytest.importorskip("peft")
    config = build_config(name)
    lora_config = peft.LoraConfig(r=4, target_modules="all-linear")
    reference = peft.get_peft_model(build_hf_model(**config), lora_config)
    module_names = sorted({path.rpartition(".")[2] for path in reference.targeted_module_names})
    (tmp_path / "config.json").write_text(json.dumps(config))
    for targets in ("all-linear", module_names):
        section = ModelSection(
            file=str(tmp_path), sequence_length=8, lora_rank=4, lora_targets=targets
        )
        model = model_builder.build_model(section)
        assert model.parameters == reference.get_nb_trainable_parameters()[0]


def test_each_architecture_is_read_or_has_its_missing_layers_named():
    for name in list_architectures():
        config = HfConfig({"model_type": name})
        assert bool(detect_model_type(config)) != bool(find_missing_layers(config)), name


def test_export_decodes_the_infinity_in_a_saved_config(tmp_path):
    script = export_plan(write_plan(tmp_path, "falcon_h1", 1), "transformers")
    assert '"time_step_limit": [0.0, float("inf")]' in script


@pytest.mark.parametrize(
    ("name", "recorded_mib"),
    [
        ("deepseek_v32", 38771),
        ("deepseek_v4", 74741),
        ("gpt_oss", 24781),
        ("glm4_moe_lite", 11548),
        ("minimax_m3_vl_text", 36517),
    ],
)
def test_peak_is_near_the_one_recorded_in_transformers(tmp_path, name, recorded_mib):
    memory = find_peak(build_job(resolve_plan(write_plan(tmp_path, name, 1)))).breakdown
    assert (memory.allocated - memory.workspace) / 2**20 == pytest.approx(recorded_mib, rel=0.05)
