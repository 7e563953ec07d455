"""A setting that can change the memory verdict is modelled, or the import asks for a key."""

import pytest
from click.testing import CliRunner

from rehearsal import export_plan, simulate
from rehearsal.simulator.cli.import_ import import_
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from tests.simulator.interop.importing.helpers import MEGATRON_COMMAND, import_files, plan_values

FACTORY = """\
model_name_or_path: meta-llama/Meta-Llama-3-8B-Instruct
stage: sft
finetuning_type: full
cutoff_len: 2048
per_device_train_batch_size: 1
pure_bf16: true
"""
GALORE = (
    f"{FACTORY}use_galore: true\ngalore_layerwise: true\ngalore_target: all\ngalore_rank: 128\n"
)
AXOLOTL = """\
base_model: Qwen/Qwen2.5-32B
sequence_len: 2048
micro_batch_size: 1
gradient_accumulation_steps: 4
gradient_checkpointing: true
adapter: lora
lora_r: 16
"""
FACTORY_V1 = """\
model: Qwen/Qwen3-0.6B
train_dataset: data.yaml
cutoff_len: 2048
micro_batch_size: 1
learning_rate: 1.0e-4
dist_config: {name: fsdp2}
cp_mode: ulysses
cp_size: 2
"""
TUNE = """\
model: {_component_: torchtune.models.llama2.llama2_7b}
tokenizer: {max_seq_len: 1024}
dtype: bf16
batch_size: 1
enable_activation_checkpointing: true
optimizer_in_bwd: true
optimizer:
  _component_: bitsandbytes.optim.PagedAdamW
"""
ARGUMENTS = "train.py --model_name_or_path gpt2 --per_device_train_batch_size 1 --bf16"
TRAINER = f"python {ARGUMENTS}"
SWIFT = "swift sft --model Qwen/Qwen3-VL-8B-Instruct --tuner_type full"
ONE_L40S = ("cluster.device=l40s", "cluster.gpus_per_node=1")
FOUR_L40S = ("cluster.device=l40s", "cluster.gpus_per_node=4")


def import_job(folder, text, *overrides):
    name = "job.json" if text.startswith("{") else "job.yaml" if ": " in text else "job.sh"
    return import_files(folder, {name: text}, *overrides)


def test_layer_wise_galore_fits_where_adam_does_not(tmp_path):
    plan = import_job(tmp_path, GALORE, *ONE_L40S).plan
    result = simulate(plan)

    assert result.fits == "yes"
    assert result.memory.gradients == 0
    # Whole bf16 moments of the embedding and the head, and about 1 GiB for all linear modules.
    assert result.memory.optimizer == pytest.approx(4 * 2 * 128_256 * 4096 + 2**30, rel=0.03)
    assert not [entry for entry in plan.imported.dropped if "galore" in entry.setting]
    assert simulate(import_job(tmp_path, FACTORY, *ONE_L40S).plan).fits == "no"


@pytest.mark.parametrize("name", ["galore_adamw", "galore_adamw_layerwise"])
def test_exported_galore_is_imported_as_the_same_job(tmp_path, name):
    text = f"{TRAINER} --optim {name} --optim_args rank=64 --optim_target_modules attn mlp"
    exported = str(export_plan(import_job(tmp_path, text).plan, "accelerate"))
    training = import_files(tmp_path, {"accelerate.yaml": exported}).plan.training

    assert f"--optim {name} " in exported
    assert "--optim_args rank=64" in exported
    assert (training.optimizer, training.projection_rank) == ("galore", 64)
    assert training.optimizer_in_backward == name.endswith("layerwise")


@pytest.mark.parametrize(("task", "sequences"), [("embedding", 2), ("reranker", 8)])
def test_batches_of_retrieval_count_every_document(tmp_path, task, sequences):
    command = "swift sft --model Qwen/Qwen3-0.6B --per_device_train_batch_size 4"
    plain = import_job(tmp_path, command).plan.batch
    plan = import_job(tmp_path, f"{command} --task_type {task}").plan

    assert (plan.batch.micro, plan.batch.global_) == (4 * sequences, plain.global_ * sequences)
    assert "batch.micro" in {guess.key for guess in plan.imported.guesses}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{FACTORY}use_apollo: true", {"optimizer": "apollo", "projection_rank": 16}),
        (f"{FACTORY}use_galore: true\noptim: adamw_8bit", {"optimizer": "galore-8bit"}),
        (f"{FACTORY}use_galore: false\ngalore_rank: 8", {"optimizer": "adam"}),
        (f"{FACTORY}use_adam_mini: true", {"optimizer": "adam-mini"}),
        (f"{TRAINER} --optim adalomo", {"optimizer": "adafactor", "optimizer_in_backward": True}),
        (f"{TRAINER} --optim sgd --optim_args momentum=0.9", {"optimizer": "momentum"}),
        (f"{TRAINER} --zero_stage 2 --offload", {"offload": True}),
        (f"{MEGATRON_COMMAND} --optimizer lion", {"optimizer": "lion"}),
    ],
)
def test_option_is_modelled(tmp_path, text, expected):
    keys = {f"training.{name}": value for name, value in expected.items()}

    assert plan_values(import_job(tmp_path, text).plan, keys) == keys


def test_device_map_is_a_pipeline_whose_stages_take_turns(tmp_path):
    plan = import_job(tmp_path, f"{AXOLOTL}device_map: auto", *FOUR_L40S).plan
    result = simulate(plan)
    one_gpu = simulate(plan.replace(pipeline=1, gpus_per_node=1))

    assert (plan.parallelism.pipeline, plan.parallelism.data, plan.batch.global_) == (4, 1, 4)
    assert (result.fits, one_gpu.fits) == ("yes", "no")
    assert result.step_time_s == pytest.approx(one_gpu.step_time_s, rel=0.05)
    assert "launch" not in result.text().replace("kernel launch", "")


def test_megatron_keeps_an_fp16_loss_in_fp16(tmp_path):
    command = MEGATRON_COMMAND.replace("--bf16", "") + " --fp16 --fp16-lm-cross-entropy"

    assert import_job(tmp_path, command).plan.model.loss_precision == "fp16"


@pytest.mark.parametrize(
    ("options", "bytes_per_weight"),
    [("--dtype bfloat16", 2), ("", 4)],
)
def test_trl_loads_frozen_weights_in_fp32_without_a_dtype(tmp_path, options, bytes_per_weight):
    command = f"trl sft --model_name_or_path Qwen/Qwen3-8B --use_peft --lora_r 1 {options}"
    weights = simulate(import_job(tmp_path, command).plan).memory.weights

    assert weights == pytest.approx(bytes_per_weight * 8.19e9, rel=0.01)


@pytest.mark.parametrize(
    ("options", "loads_on_host"),
    [
        ("fsdp_version: 2\nfsdp_config: {cpu_ram_efficient_loading: true}", True),
        ("fsdp_version: 2\nfsdp_config: {cpu_ram_efficient_loading: false}", False),
        ("fsdp_config: {cpu_ram_efficient_loading: true}", False),
        ("fsdp_config: {cpu_ram_efficient_loading: true}\nqlora_sharded_model_loading: true", True),
    ],
)
def test_axolotl_loads_quantized_weights_on_the_host_if_asked(tmp_path, options, loads_on_host):
    plan = import_job(tmp_path, f"{AXOLOTL}load_in_4bit: true\n{options}", *FOUR_L40S).plan

    assert plan.training.load_on_host == loads_on_host


@pytest.mark.parametrize(
    "text",
    [
        AXOLOTL.replace("Qwen2.5-32B", "Qwen3-30B-A3B") + "expert_parallel_size: 4",
        f"{AXOLOTL}context_parallel_size: 2",
        "NPROC_PER_NODE=4 swift sft --model Qwen/Qwen3.5-9B --sequence_parallel_size 4",
        FACTORY_V1,
    ],
)
def test_layout_of_a_tools_own_example_can_launch(tmp_path, text):
    plan = import_job(tmp_path, text, *FOUR_L40S).plan

    assert plan.parallelism.context * plan.parallelism.expert > 1
    assert simulate(plan).status != "cannot_launch"


def test_launcher_overrides_a_device_map(tmp_path):
    files = {"run.sh": "axolotl train job/a.yml", "job/a.yml": f"{AXOLOTL}device_map: auto"}

    assert import_files(tmp_path, files, *FOUR_L40S).plan.parallelism.data == 4


@pytest.mark.parametrize(
    ("device", "is_offloaded"), [("rtx-4090", True), ("h200-sxm-141gb", False)]
)
def test_paged_state_leaves_only_a_full_gpu(tmp_path, device, is_offloaded):
    plan = import_job(tmp_path, TUNE, f"cluster.device={device}", "cluster.gpus_per_node=1").plan

    assert plan.training.offload == is_offloaded
    assert simulate(plan).fits != "no"


@pytest.mark.parametrize(
    ("text", "key", "answer"),
    [
        (FACTORY.replace("full", "freeze"), "model.lora_rank", ""),
        (f"{FACTORY}use_badam: true", "model.lora_rank", "64"),
        (TUNE.replace("7b}", "7b, decoder_trainable: false}"), "model.lora_rank", "64"),
        (f"{FACTORY}distributed_type: TPU", "training.library", "hf-ddp-5"),
        (f"{GALORE}gradient_accumulation_steps: 2", "training.optimizer_in_backward", "false"),
        (f"{AXOLOTL}device_map: auto", "cluster.gpus_per_node", "2"),
        (
            AXOLOTL.replace("32B", "32B-AQLM-2Bit").replace("Qwen/", "/m/"),
            "model.quantization",
            "int4",
        ),
        (f"CUDA_VISIBLE_DEVICES=0,1 {TRAINER}", "parallelism.pipeline", "2"),
        (
            f"{SWIFT} --freeze_vit false --vit_gradient_checkpointing false",
            "parallelism.recompute",
            "full",
        ),
        (f"torchrun --nproc_per_node 2 {ARGUMENTS} --use_zero3", "parallelism.zero", "3"),
        (SWIFT.replace("full", "lora_llm"), "model.lora_rank", "256"),
        (f"{AXOLOTL}peft_layers_to_transform: [62, 63]", "model.lora_rank", "16"),
        (f"{TRAINER} --my_offload", "training.offload", "true"),
        (f"{TRAINER} --text_lora_rank 4", "model.lora_rank", "4"),
        (f"{TRAINER} --use_lora --weight_bits 4", "model.quantization", "nf4"),
        (f"{MEGATRON_COMMAND} --cpu-offloading", "training.offload_activations", "true"),
        ('{"zero_optimization": {"stage": 2.5}}', "parallelism.zero", "2"),
        (
            '{"zero_optimization": {"stage": 3, "mics_shard_size": 4}}',
            "training.library",
            "hf-fsdp",
        ),
    ],
)
def test_import_succeeds_once_the_asked_key_is_stated(tmp_path, text, key, answer):
    (fault,) = import_job(tmp_path, text).faults
    answered = import_job(tmp_path, text, f"{key}={answer}")

    assert fault.key == key
    assert ", line " in fault.problem
    assert "does not support" not in simulate(answered.plan).text()
    assert key not in {entry.key for entry in answered.plan.imported.dropped}


def test_one_error_has_all_questions_and_the_printed_plan_gives_no_verdict(tmp_path):
    job = tmp_path / "job.yaml"
    job.write_text(f"{FACTORY}# use_badam: true\nuse_badam: true\noptim: ademamix\n")

    run = CliRunner().invoke(import_, [str(job)])

    assert run.exception.exit_code == 2
    assert "use_badam = True (job.yaml, line 8)" in str(run.exception)
    assert "optim = ademamix (job.yaml, line 9)" in str(run.exception)
    assert "add --set training.optimizer=…" in str(run.exception)
    (tmp_path / "plan.toml").write_text(run.stdout)
    with pytest.raises(PlanError):
        Plan.load(tmp_path / "plan.toml")
