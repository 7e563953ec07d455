"""Importing what a job printed: Trainer, DeepSpeed and torchtitan logs, and W&B configs."""

import gzip
import json
import re

import pytest
import yaml

from rehearsal import PlanError, calibrate, import_plan, simulate
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_values

LLAMA_2_7B = {
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 11008,
    "num_attention_heads": 32,
    "num_hidden_layers": 32,
    "vocab_size": 32000,
    "transformers_version": "4.50.0",
}
ARGUMENTS = {
    "adam_epsilon": 1e-08,
    "bf16": True,
    "deepspeed": None,
    "fp16": False,
    "fsdp": [],
    "gradient_accumulation_steps": 4,
    "gradient_checkpointing": True,
    "hub_token": "secret",
    "logging_steps": 5,
    "max_length": 1024,
    "optim": "OptimizerNames.PAGED_ADAMW_8BIT",
    "packing": False,
    "per_device_train_batch_size": 2,
}
BAR = "".join(
    f"\r{step}%|# | {step}/100 [00:{2 * step:02}<03:00,  2.00s/it]" for step in range(1, 25)
)
DEEPSPEED_CONFIG = {
    "bf16": {"enabled": True},
    "steps_per_print": "INFINITY",
    "train_micro_batch_size_per_gpu": 2,
    "zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}},
}
DEEPSPEED_LOG = "".join(
    f"[2026-01-05 10:00:00,100] [INFO] [config.py:684:print] {line}\n"
    for line in (
        "DeepSpeedEngine configuration:",
        "  bfloat16_enabled ............. True",
        "  gradient_accumulation_steps .. 4",
        "  train_batch_size ............. 32",
        "  train_micro_batch_size_per_gpu  2",
        "  world_size ................... 4",
        "  zero_config .................. stage=2 offload_optimizer=Offload(device='cpu')",
        "  zero_optimization_stage ...... 2",
        "  json = " + json.dumps(DEEPSPEED_CONFIG, indent=4).replace('"INFINITY"', "inf"),
    )
)
TITAN_CONFIG = {
    "job": {"description": "pretraining", "config_file": None},
    "metrics": {"log_freq": 10},
    "model": {"name": "llama3", "flavor": "8B", "converters": []},
    "training": {
        "local_batch_size": 1,
        "global_batch_size": -1,
        "seq_len": 8192,
        "gc_debug": False,
    },
    "parallelism": {"tensor_parallel_degree": 2, "pipeline_parallel_layers_per_stage": None},
    "activation_checkpoint": {"mode": "full"},
}
TITAN_LAYER = {"attention": {"n_heads": 32}, "feed_forward": {"w2": {"in_features": 14336}}}
TITAN_RECIPE = {
    "training": {"num_tokens_per_microbatch_per_dp_rank": 8192, "max_context_length": 8192},
    "parallelism": {"tensor_parallel_degree": 2},
    "activation_remat": {"save_regions": []},
    "model": {"dim": 4096, "vocab_size": 128256, "layers": [TITAN_LAYER] * 32},
}
TITAN_MESSAGES = """\
Building device mesh with parallelism: pp=1, dp_replicate=1, dp_shard=4, cp=1, tp=2, ep=1
CUDA capacity: NVIDIA H200 with 139.72GiB memory
\x1b[34mModel llama3 8B \x1b[31msize: 8,030,261,248 total parameters
Applied full activation checkpointing to the model
Trainer is initialized with local batch size 1, global batch size 4, \
gradient accumulation steps 1, \
sequence length 8192, total steps 1000 (warmup 200)
Training starts at step 1
""" + "".join(f"step: {step} loss: 8.1 memory: 40.0GiB tps: 4,096\n" for step in (1, 10, 20, 30))


def trainer_log(messages="", config=LLAMA_2_7B, total_batch=32, **changes):
    fields = "".join(f"{name}={value},\n" for name, value in (ARGUMENTS | changes).items())
    return (
        f"01/05/2026 10:00:00 - INFO - __main__ - Training parameters SFTConfig(\n{fields})\n"
        "[INFO|configuration_utils.py:729] loading configuration file /mnt/base/config.json\n"
        f"[INFO|configuration_utils.py:792] Model config LlamaConfig"
        f" {json.dumps(config, indent=2)}\n"
        f"{messages}\n***** Running training *****\n"
        "  Instantaneous batch size per device = 2\n"
        f"  Total train batch size (w. parallel, distributed & accumulation) = {total_batch}\n"
        f"  Gradient Accumulation steps = 4\n{BAR}\n"
    )


def titan_log(config):
    return f"[titan] INFO - Running with configs: {json.dumps(config, indent=2)}\n{TITAN_MESSAGES}"


def wandb_config(values):
    return yaml.safe_dump({name: {"desc": None, "value": value} for name, value in values.items()})


def import_log(folder, text, *overrides):
    return import_files(folder, {"train.log": text}, *overrides)


TRAINER_JOB = {
    "model.name": "llama2-7b",
    "model.sequence_length": 1024,
    "batch.micro": 2,
    "batch.global": 32,
    "parallelism.recompute": "full",
    "training.precision": "bf16",
    "training.optimizer": "adam-8bit",
    "cluster.gpus_per_node": 4,
}
DEEPSPEED_JOB = {"parallelism.zero": 2, "training.offload": True, "batch.global": 32}
TITAN_JOB = {
    "model.name": "llama3-8b",
    "model.sequence_length": 8192,
    "batch.global": 4,
    "parallelism.tensor": 2,
    "parallelism.recompute": "full",
    "cluster.device": "h200-sxm-141gb",
    "cluster.gpus_per_node": 8,
}
LOGS = {
    "Trainer": (trainer_log(), TRAINER_JOB),
    "Trainer with DeepSpeed": (trainer_log(DEEPSPEED_LOG), TRAINER_JOB | DEEPSPEED_JOB),
    "Trainer with FSDP": (
        trainer_log(fsdp="[<FSDPOption.SHARD_GRAD_OP: 'shard_grad_op'>]"),
        {"training.library": "hf-fsdp", "parallelism.zero": 3, "parallelism.gather": "model"},
    ),
    "LLaMA-Factory": (
        trainer_log(
            "compute dtype: torch.float16\nGradient checkpointing enabled.\n"
            "Upcasting trainable params to float32.",
            bf16=False,
            gradient_checkpointing=False,
        ),
        {"training.precision": "fp16", "parallelism.recompute": "full"},
    ),
    "DeepSpeed": (DEEPSPEED_LOG, DEEPSPEED_JOB | {"cluster.gpus_per_node": 4}),
    "DeepSpeed, cut": (DEEPSPEED_LOG.partition('"zero_opt')[0], DEEPSPEED_JOB),
    "torchtitan": (titan_log(TITAN_CONFIG), TITAN_JOB),
    "torchtitan of 2025": (f"Running with args: {TITAN_CONFIG}\n{TITAN_MESSAGES}", TITAN_JOB),
    "torchtitan 0.4": (titan_log(TITAN_RECIPE), TITAN_JOB | {"training.library": "torchtitan-0.4"}),
    "torchtitan without its config": (TITAN_MESSAGES, TITAN_JOB),
}


def interleave(*prefixes):
    def save(text):
        lines = text.split("\n")
        return "".join(f"{prefix}{line}\n" for line in lines for prefix in prefixes).encode()

    return save


SAVED_FORMS = {
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "utf-16": lambda text: text.encode("utf-16"),
    "gzip": lambda text: gzip.compress(text.encode()),
    "blank lines": lambda text: text.replace("\n", "\n\n").encode(),
    "torchrun": interleave("[rank0]:", "[rank1]:"),
    "srun": interleave(" 0: ", "10: "),
    "pdsh": interleave("10.0.0.1: ", "node-2: "),
    "mpirun": interleave("[1,0]<stdout>:"),
    "kubectl": interleave("2026-01-05T10:00:00.123456789Z [default0]:"),
    "ray": interleave("\x1b[36m(RayTrainWorker pid=7, ip=10.0.0.1)\x1b[0m "),
}


@pytest.mark.parametrize(("text", "expected"), LOGS.values(), ids=LOGS)
def test_log_gives_the_job_that_printed_it(tmp_path, text, expected):
    result = import_log(tmp_path, text)
    assert plan_values(result.plan, expected) == expected
    assert not has_warning(result, "not recognized")
    assert "secret" not in result.text


@pytest.mark.parametrize("name", ["Trainer with DeepSpeed", "torchtitan"])
@pytest.mark.parametrize("save", SAVED_FORMS.values(), ids=SAVED_FORMS)
def test_log_gives_the_same_plan_however_it_was_saved(tmp_path, name, save):
    expected = import_log(tmp_path, LOGS[name][0]).text
    (tmp_path / "train.log").write_bytes(save(LOGS[name][0]))
    assert import_plan(tmp_path / "train.log").text == expected


@pytest.mark.parametrize(
    ("name", "step_time"), [("Trainer with DeepSpeed", 2.0), ("torchtitan", 1.0)]
)
def test_one_log_is_enough_to_import_and_calibrate(tmp_path, name, step_time):
    plan = import_log(tmp_path, LOGS[name][0]).plan
    calibrate([(plan, tmp_path / "train.log")]).save(tmp_path / "site.toml")
    calibrated = simulate(plan.replace({"cluster.profile": str(tmp_path / "site.toml")}))
    assert calibrated.step_time_s == pytest.approx(step_time, rel=0.1)


def test_model_outside_the_catalogue_gets_its_printed_dimensions(tmp_path):
    config = LLAMA_2_7B | {"num_hidden_layers": 3, "num_key_value_heads": 4}
    model = import_log(tmp_path, trainer_log(config=config)).plan.model
    assert (model.family, model.layers, model.kv_heads, model.feed_forward) == (
        "llama",
        3,
        4,
        11008,
    )


def test_printed_experts_are_kept(tmp_path):
    experts = {"model_type": "mixtral", "num_local_experts": 4, "num_experts_per_tok": 2}
    experts["num_key_value_heads"] = 32
    model = import_log(tmp_path, trainer_log(config=LLAMA_2_7B | experts)).plan.model
    assert (model.experts, model.top_k, model.expert_feed_forward) == (4, 2, 11008)


def test_other_architecture_with_the_sizes_of_a_catalogue_model_is_not_taken_for_it(tmp_path):
    config = LLAMA_2_7B | {"model_type": "qwen3", "head_dim": 128, "num_key_value_heads": 32}
    assert import_log(tmp_path, trainer_log(config=config)).plan.model.name is None


def test_lora_is_inferred_from_the_trainable_parameters(tmp_path):
    messages = (
        "Quantizing model to 4 bit.\ntrainable params: 39,976,960 || all params: 6,778,392,576"
    )
    result = import_log(tmp_path, trainer_log(messages))
    model = result.plan.model
    assert (model.lora_rank, len(model.lora_targets), model.quantization) == (16, 7, "nf4")
    assert has_warning(result, "39,976,960 trainable parameters")


def test_counted_tokens_give_the_mean_sample_length(tmp_path):
    metrics = "".join(f"{{'loss': 1.0, 'num_tokens': {k * 5 * 32 * 300}.0}}\n" for k in range(1, 6))
    assert import_log(tmp_path, trainer_log() + metrics).plan.batch.mean_length == 300


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (trainer_log(), "the job printed no sharding"),
        (trainer_log(bf16=False, use_bfloat16=False, dtype="float32"), "neither bf16 nor fp16"),
        (trainer_log(max_length=None), "no maximum length"),
        (trainer_log(total_batch=256), "has 32 GPUs, and does not say on how many nodes"),
        (trainer_log(total_batch=64) + trainer_log(), "the last one, from line"),
    ],
    ids=range(5),
)
def test_what_a_log_leaves_open_is_a_warning(tmp_path, text, warning):
    assert has_warning(import_log(tmp_path, text), warning)


def test_log_of_a_partly_frozen_model_asks_what_is_trained(tmp_path):
    (fault,) = import_log(tmp_path, trainer_log("trainable params: 1,234,567")).faults

    assert fault.key == "model.lora_rank"
    assert "1,234,567 of" in fault.problem


def test_log_overrides_the_script_which_fills_its_gaps(tmp_path):
    script = "torchrun --nproc_per_node $N t.py --per_device_train_batch_size 1 --max_length 512"
    plan = import_files(tmp_path, {"a.log": trainer_log(max_length=None), "a.sh": script}).plan
    assert (plan.batch.micro, plan.batch.global_, plan.model.sequence_length) == (2, 32, 512)


def test_wandb_config_gives_the_job_with_its_adapters_and_gpus(tmp_path):
    lora = {"r": 8, "peft_type": "LORA", "target_modules": ["q_proj", "v_proj"]}
    run = {
        "e": {"id": {"gpu": "NVIDIA L40S", "gpu_count": 4, "args": ["--max_seq_length", "1024"]}}
    }
    # 20 is the generation length in the model's config.
    values = {
        "max_length": 20,
        "optim": "adamw_8bit",
        "peft_config": {"default": lora},
        "_wandb": run,
    }
    result = import_files(tmp_path, {"config.yaml": wandb_config(LLAMA_2_7B | ARGUMENTS | values)})
    expected = TRAINER_JOB | {"model.lora_rank": 8, "cluster.device": "l40s"}
    assert plan_values(result.plan, expected) == expected
    assert has_warning(result, "the job may use fewer")


def test_wandb_config_of_torchtitan(tmp_path):
    plan = import_files(tmp_path, {"config.yaml": wandb_config(TITAN_CONFIG)}).plan
    assert (plan.model.name, plan.parallelism.tensor) == ("llama3-8b", 2)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("training_args.bin", "PK", "pickle, which is never loaded"),
        ("slurm-1.out", BAR, "log without a printed configuration"),
        ("config.yaml", wandb_config({"lr": 0.1}), "W&B config without a model or batch size"),
    ],
    ids=["pickle", "log", "wandb"],
)
def test_output_without_a_configuration_is_refused(tmp_path, name, text, message):
    with pytest.raises(PlanError, match=re.escape(message)):
        import_files(tmp_path, {name: text})


def test_log_with_any_line_missing_never_crashes(tmp_path):
    lines = trainer_log(DEEPSPEED_LOG).split("\n")
    for index in range(0, len(lines), 2):
        text = "\n".join(lines[:index] + lines[index + 1 :])
        assert "micro = 2" in import_log(tmp_path, text).text


@pytest.mark.parametrize(
    ("gpu", "device"),
    [
        ("NVIDIA GeForce RTX 4060 Ti. Num GPUs = 1. Max memory: 15.572 GB", "rtx-4060-ti-16gb"),
        ("NVIDIA GeForce RTX 3060. Max memory: 7.62 GB", "rtx-3060-8gb"),
        ("NVIDIA GeForce RTX 4070 Ti SUPER. Max memory: 15.57 GB", "rtx-4070-ti-super"),
        ("AMD Radeon 8060S. Max memory: 120.0 GB", "strix-halo-8060s"),
        ("NVIDIA GeForce RTX 4070 Laptop GPU. Max memory: 7.62 GB", None),
    ],
)
def test_printed_memory_tells_cards_of_one_name_apart(tmp_path, gpu, device):
    result = import_log(tmp_path, trainer_log(f"   \\\\   /|    {gpu}. Platform: Linux."))
    assert has_warning(result, "cluster.device =") == (device is None)
    assert device in {None, result.plan.cluster.device}
