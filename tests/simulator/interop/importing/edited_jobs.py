"""A small job for each tool, whose files a test edits as a user who follows advice would."""

import json
import re
from copy import deepcopy

import yaml

from tests.simulator.interop.importing.helpers import import_files

CLUSTER = ("cluster.device=a100-sxm4-40gb", "cluster.nodes=2", "cluster.gpus_per_node=4")
_OPTION = re.compile(r"(remove )?(.*?)(?: \((\w+) config\))?")
_SYNTAXES = {"yaml": r"([\w.]+): (.+)", "flags": r"--([\w.-]+) ?(.*)", "hydra": r"\+*([\w.]+)=(.+)"}


def nest(dotted):
    tables = {}
    for key, value in dotted.items():
        *path, name = key.split(".")
        table = tables
        for part in path:
            table = table.setdefault(part, {})
        table[name] = yaml.safe_load(value)
    return tables


class Job:
    """The options of a job, in a command or else in a YAML file, and those of its other configs."""

    def __init__(self, syntax, options, command=""):
        self.syntax, self.command = syntax, command
        self.files = {"main": {}, "DeepSpeed": {}, "accelerate": {}, "environment": {}}
        self._apply(options)

    def edit(self, *options):
        """Return a copy with these options. One in another tool's syntax fails."""
        job = deepcopy(self)
        job._apply("; ".join(options))
        return job

    def _apply(self, options):
        main = self.files["main"]
        for option in filter(None, re.split(r"; |(?<!remove) (?=--)", options)):
            is_removed, text, file = _OPTION.fullmatch(option).groups()
            if plugin := re.fullmatch(r"add (\S+) to plugins", text):
                main["plugins"] = f"{main.get('plugins', '')}\n- {plugin[1]}"
            elif text.startswith("tune run lora_"):
                main["model._component_"] = ".lora_".join(main["model._component_"].rsplit(".", 1))
            elif variable := re.fullmatch(r"([A-Z_]+)=(\S+)", text):
                self.files["environment"][variable[1]] = variable[2]
            elif is_removed:
                self.files[file or "main"].pop(re.search(r"\w[\w.-]*", text)[0], None)
            else:
                match = re.fullmatch(_SYNTAXES["yaml" if file else self.syntax], text)
                assert match, f"{text} is not in {self.syntax} syntax"
                self.files[file or "main"][match[1]] = match[2]

    def import_(self, folder):
        """Write the job's files and import them."""
        main, deepspeed, accelerate, environment = deepcopy(self.files).values()
        files = {}
        if deepspeed:
            main["deepspeed"] = main["deepspeed"].replace("CONFIG", "ds/config.json")
            files[main["deepspeed"]] = json.dumps(nest(deepspeed))
        if self.command:
            template = "--{} {}" if self.syntax == "flags" else "{}={}"
            files["job.sh"] = " ".join([self.command, *(template.format(*o) for o in main.items())])
        else:
            files["job.yaml"] = yaml.safe_dump(nest(main))
        if environment:
            exports = "".join(f"export {name}={value}\n" for name, value in environment.items())
            files["job.sh"] = exports + files.get("job.sh", "")
        if accelerate:
            tables = {
                re.sub(r"^(fsdp|parallelism)_", r"\1_config.\1_", name): value
                for name, value in accelerate.items()
            }
            config = {"distributed_type": "DEEPSPEED", "num_processes": 8, **nest(tables)}
            files["accelerate.yaml"] = yaml.safe_dump(config)
        return import_files(folder, files, *CLUSTER)


_MODEL = "Qwen/Qwen3-4B"
_ZERO_1 = "zero_optimization.stage: 1 (DeepSpeed config)"
_FSDP = "distributed_type: FSDP (accelerate config); fsdp_version: 2 (accelerate config)"
_BATCH = "--per_device_train_batch_size 4 --gradient_accumulation_steps 2 --max_length 4096"
_FLAGS = f"--model_name_or_path {_MODEL} {_BATCH} --bf16 true --gradient_checkpointing false"
_AXOLOTL = Job(
    "yaml",
    f"base_model: {_MODEL}; sequence_len: 4096; micro_batch_size: 4",
)
_FACTORY = Job(
    "yaml",
    f"model_name_or_path: {_MODEL}; stage: sft; finetuning_type: full; cutoff_len: 4096;"
    " per_device_train_batch_size: 4; bf16: true",
)
_TRL = Job("flags", _FLAGS, "trl sft")
_SWIFT = Job("flags", f"--model {_MODEL} --tuner_type full {_BATCH}", "swift sft")
_GRPO = "--use_vllm true --vllm_mode colocate --max_completion_length 4096"
_VERL = Job(
    "hydra",
    f"algorithm.adv_estimator=grpo; actor_rollout_ref.model.path={_MODEL};"
    " data.train_batch_size=32; data.max_response_length=4096; actor_rollout_ref.rollout.n=8;"
    " actor_rollout_ref.actor.ppo_mini_batch_size=32; trainer.nnodes=2; trainer.n_gpus_per_node=4;"
    " actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=32",
    "python -m verl.trainer.main_ppo",
)
_NEMO_RL = Job(
    "hydra",
    "grpo.num_prompts_per_step=8; grpo.num_generations_per_prompt=8; cluster.num_nodes=2;"
    f" cluster.gpus_per_node=4; policy.model_name={_MODEL}; policy.precision=bfloat16;"
    " policy.train_global_batch_size=64; policy.train_micro_batch_size=4;"
    " policy.max_total_sequence_length=4096; policy.generation.max_new_tokens=3072;"
    " policy.generation.vllm_cfg.tensor_parallel_size=1",
)
JOBS = {
    "axolotl": _AXOLOTL,
    "axolotl-deepspeed": _AXOLOTL.edit("deepspeed: CONFIG", _ZERO_1),
    "axolotl-fsdp": _AXOLOTL.edit("fsdp_version: 2", "fsdp_config.reshard_after_forward: false"),
    "llama-factory": _FACTORY,
    "llama-factory-deepspeed": _FACTORY.edit("deepspeed: CONFIG", _ZERO_1),
    "llama-factory-fsdp1": _FACTORY.edit(_FSDP.replace("2", "1")),
    "trl": _TRL,
    "trl-fsdp": _TRL.edit(_FSDP),
    "trl-grpo": Job("flags", f"{_FLAGS} {_GRPO} --deepspeed CONFIG; {_ZERO_1}", "trl grpo"),
    "hf-trainer": Job("flags", f"{_FLAGS} --deepspeed CONFIG; {_ZERO_1}", "torchrun train.py"),
    "ms-swift": _SWIFT,
    "ms-swift-deepspeed": _SWIFT.edit("--deepspeed zero2"),
    "ms-swift-megatron": Job(
        "flags",
        f"--model {_MODEL} --micro_batch_size 2 --global_batch_size 32 --max_length 4096",
        "megatron sft",
    ),
    "torchtune": Job(
        "hydra",
        "model._component_=torchtune.models.llama3_2.llama3_2_3b; tokenizer.max_seq_len=4096;"
        " batch_size=4; dtype=bf16; optimizer._component_=torch.optim.AdamW",
    ),
    "verl": _VERL,
    "verl-megatron": _VERL.edit("actor_rollout_ref.actor.strategy=megatron"),
    "verl-sft": Job(
        "hydra",
        f"model.path={_MODEL}; data.max_length=8192",
        "torchrun -m verl.trainer.sft_trainer",
    ),
    "nemo-rl": _NEMO_RL,
    "nemo-rl-megatron": _NEMO_RL.edit(
        "policy.megatron_cfg.enabled=true",
        "policy.megatron_cfg.distributed_data_parallel_config.overlap_grad_reduce=true",
    ),
    "openrlhf-flat": Job(
        "flags",
        f"--pretrain {_MODEL} --max_len 4096 --bf16",
        "deepspeed --module openrlhf.cli.train_sft",
    ),
    "openrlhf-grpo": Job(
        "flags",
        f"--actor.model_name_or_path {_MODEL} --algo.advantage.estimator group_norm"
        " --actor.num_nodes 2 --actor.num_gpus_per_node 4 --vllm.num_engines 8 --train.colocate_all"
        " --rollout.batch_size 16 --rollout.n_samples_per_prompt 8 --train.micro_batch_size 4"
        " --vllm.gpu_memory_utilization 0.5",
        "python -m openrlhf.cli.train_ppo_ray",
    ),
    "slime": Job(
        "flags",
        f"--hf-checkpoint {_MODEL} --actor-num-nodes 2 --actor-num-gpus-per-node 4 --colocate"
        " --rollout-batch-size 16 --n-samples-per-prompt 8 --rollout-max-response-len 4096"
        " --use-dynamic-batch-size --max-tokens-per-gpu 16384",
        "python train.py",
    ),
}
