"""The format in which a repository stores its weights, as a note and as an assumption."""

import json
import tomllib

import pytest

from rehearsal import Plan, simulate
from rehearsal.models.built_in.hf_model_ids import catalogue_name
from rehearsal.models.built_in.open_weight_models import build_config
from rehearsal.models.built_in.stored_formats import DATA_FILE, find_stored_format
from rehearsal.simulator.output.reporting.plan_notes import model_notes
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.findings import describe
from tests.simulator.interop.importing.helpers import has_warning, import_files

MINIMAX = "MiniMaxAI/MiniMax-M2"
FP8 = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
PACKED_INT4 = {
    "quant_method": "compressed-tensors",
    "config_groups": {"group_0": {"weights": {"type": "int", "num_bits": 4, "group_size": 32}}},
}
AXOLOTL_JOB = """
base_model: {model}
adapter: lora
lora_r: 16
lora_target_modules: [q_proj, v_proj]
sequence_len: 2048
micro_batch_size: 1
"""


def make_plan(**model):
    return Plan.from_mapping(
        {
            "model": {"sequence_length": 2048, "lora_rank": 16, "lora_targets": "attention"}
            | model,
            "batch": {"global": 8, "micro": 1},
            "parallelism": {"recompute": "full"},
            "training": {"library": "hf-fsdp", "tool": "axolotl"},
            "cluster": {"device": "h100", "gpus_per_node": 8},
        }
    )


def write_config(folder, repository, keys):
    path = folder / "config.json"
    path.write_text(json.dumps(build_config(catalogue_name(repository)) | keys))
    return path


def list_notes(plan):
    """Return the notes on the model without its name, which is a file's or the catalogue's."""
    return [note.partition(": ")[2] for note in describe(model_notes(freeze_plan(plan)))]


def find_assumption(result):
    return next((each for each in result.assumptions if each.key == "model.quantization"), None)


@pytest.mark.parametrize(
    ("repository", "keys", "weight_format"),
    [
        (MINIMAX, FP8, "fp8"),
        ("deepseek-ai/DeepSeek-V3.2", FP8, "fp8"),
        ("deepseek-ai/DeepSeek-V4-Flash", FP8 | {"expert_dtype": "fp4"}, "mxfp4"),
        ("mistralai/Ministral-3-3B-Instruct-2512", FP8, "fp8"),
        ("moonshotai/Kimi-K2.5", {"quantization_config": PACKED_INT4}, "int4"),
        ("openai/gpt-oss-20b", {"quantization_config": {"quant_method": "mxfp4"}}, "mxfp4"),
    ],
)
def test_a_repository_id_and_its_config_give_the_same_notes(
    tmp_path, repository, keys, weight_format
):
    notes = list_notes(make_plan(name=repository))
    assert notes == list_notes(make_plan(file=str(write_config(tmp_path, repository, keys))))
    assert notes[-1].endswith(f'unless you set model.quantization = "{weight_format}"')


@pytest.mark.parametrize(
    "name",
    [
        *("minimax-m2", "unsloth/DeepSeek-R1-BF16", "deepseek-ai/DeepSeek-R1-Distill-Llama-8B"),
        *("mistralai/Ministral-3-3B-Base-2512", "mistralai/Ministral-3-3B-Instruct-2512-BF16"),
    ],
)
def test_an_architecture_or_a_16_bit_copy_has_no_stored_format(name):
    assert not any("quantization" in note for note in list_notes(make_plan(name=name)))


def test_every_listed_repository_is_in_the_catalogue_and_has_a_source():
    for entry in tomllib.loads(DATA_FILE.read_text())["formats"]:
        assert entry["source"]
        for pattern in entry["repositories"]:
            repository = pattern.replace("*/", "unsloth/").replace("*b-", "8b-")
            repository = repository.replace("*", "qwen3-8b")
            assert catalogue_name(repository), pattern
            assert find_stored_format(repository).weight_format, pattern


def test_a_stored_format_that_is_not_applied_is_an_assumption_with_its_effect():
    result = simulate(make_plan(name=MINIMAX))
    kept = simulate(make_plan(name=MINIMAX, quantization="fp8"))
    assumption = find_assumption(result)
    assert (assumption.value, assumption.alternative) == ("none", {"model.quantization": "fp8"})
    assert assumption.memory_peak_bytes == kept.memory_peak_bytes < 0.7 * result.memory_peak_bytes
    assert assumption.description in " ".join(result.text().split())
    assert find_assumption(kept) is None


def test_full_fine_tuning_has_no_alternative_to_dequantized_weights():
    plan = make_plan(name="openai/gpt-oss-20b", layers=2, lora_rank=None, lora_targets=None)
    assert find_assumption(simulate(plan)).alternative is None


def test_an_import_gives_the_same_notes_for_a_repository_id_and_a_folder(tmp_path):
    write_config(tmp_path, MINIMAX, FP8)
    by_id, by_folder = (
        import_files(tmp_path, {"job.yaml": AXOLOTL_JOB.format(model=model)}).plan
        for model in (MINIMAX, tmp_path)
    )
    assert by_folder.model.file
    assert list_notes(by_id) == list_notes(by_folder) != []


def test_a_log_that_prints_the_config_keeps_the_repository_id(tmp_path):
    config = json.dumps(build_config("minimax-m2") | FP8, indent=2)
    log = "TrainingArguments(\nadam_epsilon=1e-08,\nper_device_train_batch_size=1,\n)\n"
    log += f"[INFO] Model config MiniMaxM2Config {config}\n"
    files = {"job.yaml": AXOLOTL_JOB.format(model=MINIMAX), "job.log": log}
    result = import_files(tmp_path, files)
    assert (result.plan.model.name, "printed" in result.text) == (MINIMAX, True)


def test_a_missing_folder_that_is_named_after_a_repository_warns_of_its_format(tmp_path):
    job = AXOLOTL_JOB.format(model="/models/MiniMax-M2")
    assert has_warning(import_files(tmp_path, {"job.yaml": job}), "model.quantization=fp8")


def test_a_job_that_dequantizes_its_checkpoint_leaves_nothing_to_assume(tmp_path):
    job = AXOLOTL_JOB.format(model="openai/gpt-oss-20b")
    job += "model_quantization_config: Mxfp4Config\n"
    job += "model_quantization_config_kwargs: {dequantize: true}\n"
    assert import_files(tmp_path, {"job.yaml": job}).plan.model.quantization == "none"


def test_keeping_the_format_in_an_import_keeps_the_length_of_the_job(tmp_path):
    job = AXOLOTL_JOB.format(model="/models/MiniMax-M2").replace("2048", "1536")
    plan = import_files(tmp_path, {"job.yaml": job}, "model.quantization=fp8").plan
    assert (plan.model.quantization, plan.model.sequence_length) == ("fp8", 1536)


@pytest.mark.parametrize(
    ("settings", "weight_format"),
    [
        ({"quant_algo": "FP8"}, "fp8"),
        ({"quant_algo": "NVFP4"}, "mxfp4"),
        ({"quantized_layers": {"q": {"quant_algo": "FP8"}, "e": {"quant_algo": "NVFP4"}}}, "mxfp4"),
    ],
)
def test_a_modelopt_checkpoint_is_offered_in_its_closest_format(tmp_path, settings, weight_format):
    keys = {"quantization_config": {"quant_method": "modelopt", **settings}}
    notes = list_notes(make_plan(file=str(write_config(tmp_path, MINIMAX, keys))))
    assert notes[-1].endswith(f'unless you set model.quantization = "{weight_format}"')
