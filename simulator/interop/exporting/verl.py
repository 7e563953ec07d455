"""Export an RL plan as a Bash script that starts one of verl's trainers with Hydra overrides.

Source: verl 0.9.1, `trainer/config/`, `trainer/ppo/v1/`, `utils/config.py`, and the trainers in
`experimental/one_step_off_policy` and `fully_async_policy`; vLLM 0.24, which it pins, `config/`.
"""

from __future__ import annotations

import re
import shlex
from bisect import bisect
from collections.abc import Mapping
from functools import partial
from math import gcd
from typing import Any

from rehearsal.models.fine_tuning.quantization import find_dequantization
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import build_ray_script
from rehearsal.simulator.interop.exporting.trainer_arguments import DTYPES
from rehearsal.simulator.interop.exporting.verl_trainers import (
    FSDP_KEYS,
    MEGATRON_KEYS,
    Settings,
    list_fsdp_settings,
    list_megatron_settings,
)
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.tools.verl import (
    ACTOR,
    FSDP,
    MEGATRON,
    MODEL,
    REFERENCE,
    ROLLOUT,
    VERL,
    VERL_OPTIONS,
)
from rehearsal.simulator.planning.model_setup.model_builder import find_checkpoint
from rehearsal.simulator.planning.model_setup.model_source import resolve_model_source
from rehearsal.simulator.planning.post_training.objectives import (
    has_reference,
    other_reference_name,
)
from rehearsal.simulator.planning.post_training.rollout_layout import (
    get_token_budget,
    trainer_cluster,
)
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.prediction.rollout.generators import (
    GeneratorMemory,
    get_rollout,
    size_generators,
)
from rehearsal.simulator.prediction.rollout.memory import find_rollout_memory
from rehearsal.simulator.timing.generation import count_cache_bytes
from rehearsal.units import Ratio

SUPPORTED_KEYS = (
    *FSDP_KEYS,
    *MEGATRON_KEYS,
    "model.lora_rank",
    "model.fused_loss",
    "training.offload",
)
"""Keys that this format expresses, in addition to the layout and `[rollout]`."""

_EXPERIMENTAL_PROGRAMS = {
    "one_step_off": "verl.experimental.one_step_off_policy.main_ppo",
    "fully_async": "verl.experimental.fully_async_policy.fully_async_main",
}
_MAIN_PROGRAM = "verl.trainer.main_ppo"
_OPEN_TABLE = re.compile(r"\.(override_\w+|mixed_precision|engine_kwargs)\.|\.ppo_infer_")
"""The tables and keys that are not in verl's config, so that Hydra needs `++` before them."""
_CRITIC_TABLES = {
    FSDP: "critic.fsdp.",
    MEGATRON: "critic.megatron.",
    MODEL: "critic.model.",
    ACTOR: "critic.",
}
_MAX_TO_MEAN_PROMPT = 4
_MIN_CONTEXT = 2048  # of the catalogue's models with rotary positions
_MAX_CACHE_SHARE: Ratio = 0.5  # for one sample, as the size of the cache is only an estimate
_AGENT_WORKERS = 8  # verl's default
_MAX_LORA_RANK = 512  # of vLLM


def render(job: ExportJob) -> str:
    """Return the text of the verl launch script for the exported plan."""
    layout = size_generators(job.plan)
    mode = _select_mode(get_rollout(job.plan))
    _check_job(job)
    _describe_job(job)

    # Collect the Hydra overrides by their names in verl. Each group becomes one Bash array.
    engine = list_megatron_settings(job) if _uses_megatron(job) else list_fsdp_settings(job)
    actor = _name_options(engine, _list_micro_batches(job), _list_offload(job))
    groups = {
        "STEP_ARGS": _name_options(
            _list_step(job, mode), _list_lengths(job, layout), _list_placement(job, mode)
        ),
        "ACTOR_ARGS": actor,
        "ROLLOUT_ARGS": _name_options(_list_generators(job, layout)),
    }
    path_options = [VERL_OPTIONS["model.name"]]
    if job.plan.training.objective == "ppo":
        groups["CRITIC_ARGS"] = dict(_mirror_for_critic(actor))
        path_options.append("critic.model.path")
    if job.plan.model.fused_loss:  # this follows the mirroring, so the critic does not get it
        actor[VERL_OPTIONS["model.fused_loss"]] = True

    # The shell must expand the variables in these overrides, so they are quoted by hand.
    arguments = {
        "DATA_ARGS": [
            *(f"\"{name}='$MODEL_PATH'\"" for name in path_options),
            '"data.train_files=${TRAIN_FILES:?set it to a Parquet file of prompts}"',
            '"data.val_files=${VAL_FILES:-$TRAIN_FILES}"',
            "trainer.val_before_train=False",
            "trainer.logger=console",
        ]
    }
    for array_name, overrides in groups.items():
        arguments[array_name] = [_format_override(name, value) for name, value in overrides.items()]

    # One hardware queue keeps Megatron's tensor-parallel collectives ahead of the GEMMs.
    environment = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"} if _uses_megatron(job) else {}
    if mode == "separate_async":
        # Without a hybrid engine, this trainer passes an invalid argument to `logger.info`.
        environment["VERL_LOGGING_LEVEL"] = "WARN"
    program = f"python3 -m {_EXPERIMENTAL_PROGRAMS.get(mode, _MAIN_PROGRAM)}"
    setup = [*_format_package_check(job), *_format_model_path(job)]
    return build_ray_script(job, program, arguments, environment, setup)


def _format_package_check(job: ExportJob) -> list[str]:
    """Return a command that stops the script where Transformers would fall back to PyTorch code."""
    modules = ", ".join(package.module for package in job.kernel_packages)
    return [f'python3 -c "import {modules}"'] if modules else []


def _uses_megatron(job: ExportJob) -> bool:
    return "megatron-lm" in job.library.export_formats


def _select_mode(rollout: RolloutSection) -> str:
    """Return the V1 trainer's mode for a scheme, or the experimental trainer if it has none."""
    if not rollout.gpus:  # the generators share the trainer's GPUs
        return "colocate_async" if rollout.max_staleness else "sync"
    if rollout.has_in_flight_updates:
        return "separate_async"
    return "one_step_off" if rollout.max_staleness == 1 else "fully_async"


def _check_job(job: ExportJob) -> None:
    training = job.plan.training
    model = job.plan.model
    for issue in check_library_support(job.plan.source.replace({"training.tool": VERL.name})):
        hint = f'{issue.hint}; with training.tool = "verl", search keeps to its layouts'
        job.issues.append(PlanIssue(issue.key, issue.problem, hint))
    # verl's reference is the initial actor. Under LoRA, it is the actor with its adapters off.
    is_copy = training.reference_model == "copy" and model.lora_rank is not None
    if is_copy or other_reference_name(training):
        job.reject("training.reference_model", "use true or false")
    if find_dequantization(job.model):
        job.issues.append(
            PlanIssue("model.quantization", "verl cannot train on quantized weights", "use 16 bits")
        )
    if (model.lora_rank or 0) > _MAX_LORA_RANK:
        job.reject("model.lora_rank", f"vLLM takes at most {_MAX_LORA_RANK}")


def _describe_job(job: ExportJob) -> None:
    """Add the instructions for running the script."""
    job.add_note(
        f"It is written for verl {VERL.version} with vLLM. Set MODEL_PATH to the checkpoint and",
        "TRAIN_FILES to your prompts, and add your reward function and learning rate.",
    )


def _format_model_path(job: ExportJob) -> list[str]:
    name = find_checkpoint(job.plan.model)
    if name is None:
        return [': "${MODEL_PATH:?set it to a checkpoint of this architecture}"']
    return [f"PLAN_MODEL={shlex.quote(name)}", 'MODEL_PATH="${MODEL_PATH:-$PLAN_MODEL}"']


def _name_options(*groups: Settings) -> dict[str, Any]:
    return {
        VERL_OPTIONS[key] if key in VERL_OPTIONS.names else key: value
        for settings in groups
        for key, value in settings
    }


def _format_override(name: str, value: object) -> str:
    """Format an override, quoted for Hydra and then for the shell.

    >>> print(_format_override("a.override_config.modules", ["moe", "mlp"]))
    '++a.override_config.modules=[moe,mlp]'
    """
    items = map(str, value if isinstance(value, list) else [value])
    text = ",".join(item if re.fullmatch(r"[\w.:/-]+", item) else f'"{item}"' for item in items)
    if isinstance(value, list):
        text = f"[{text}]"
    prefix = "++" if _OPEN_TABLE.search(name) else ""
    return shlex.quote(f"{prefix}{name}={text}")


def _mirror_for_critic(actor: Mapping[str, Any]) -> Settings:
    """Give the critic the actor's layout and micro-batches, as a plan does."""
    for name, value in actor.items():
        # The first match decides, so `_CRITIC_TABLES` lists nested tables before their parent.
        if table := next(filter(name.startswith, _CRITIC_TABLES), None):
            yield _CRITIC_TABLES[table] + name.removeprefix(table), value
        if name == VERL_OPTIONS["batch.max_tokens"]:  # the V1 trainer reads only this budget
            yield "critic.ppo_infer_max_token_len_per_gpu", value


def _list_step(job: ExportJob, mode: str) -> Settings:
    """Yield the options of the RL algorithm, the batch sizes of a step, and the run's length."""
    rollout = get_rollout(job.plan)
    training = job.plan.training
    mini_batch, remainder = divmod(job.plan.batch.global_, rollout.samples_per_prompt)
    if remainder:
        hint = f"verl counts an update in prompts: use a multiple of {rollout.samples_per_prompt}"
        job.reject("batch.global", hint)

    yield "estimator", "gae" if training.objective == "ppo" else "grpo"
    yield "kl_loss", has_reference(training)
    if training.entropy_bonus != "none":
        # The plan has no coefficient. Any value but 0 makes the update compute the entropy.
        yield "entropy_coefficient", 0.001
        for name in ("compiles_entropy", f"{FSDP}use_torch_compile"):
            yield name, training.entropy_bonus == "compiled"

    # The fully asynchronous trainer streams prompts. It takes no batch size, and the length of
    # its run is a number of prompts.
    yield "rollout.prompts", 0 if mode == "fully_async" else rollout.prompts
    yield "rollout.samples_per_prompt", rollout.samples_per_prompt
    yield "prompts_per_update", mini_batch
    if training.objective == "ppo" and mode in _EXPERIMENTAL_PROGRAMS:
        remedy = "colocate, or set rollout.in_flight_updates with a max_staleness above 0"
        job.reject("training.objective", f"verl's {mode} trainer cannot build a critic: {remedy}")
    if mode == "fully_async":
        yield "total_prompts", job.train_steps * rollout.prompts
    else:
        yield "run.steps", job.train_steps
    if rollout.oversampling > 1:
        if mode in _EXPERIMENTAL_PROGRAMS:
            job.reject("rollout.oversampling", f"verl's {mode} trainer has no dynamic sampling")
        yield "dynamic_sampling", True


def _list_lengths(job: ExportJob, layout: GeneratorMemory) -> Settings:
    """Yield the limits of a sample. Without `max_model_len`, vLLM takes the model's context."""
    rollout = get_rollout(job.plan)
    shape = job.model.shape
    assert shape is not None
    # The plan has only the mean length of prompts, but verl needs a limit.
    prompt_limit = _MAX_TO_MEAN_PROMPT * round(rollout.prompt_length)
    wanted_length = rollout.max_context_length or prompt_limit + rollout.max_response_length
    min_length = rollout.max_sample_length

    context = resolve_model_source(job.plan.model).context_length or shape.positions
    if not context:  # the catalogue states no contexts, but nearly all are powers of two
        next_power_of_two = 1 << (min_length - 1).bit_length()
        context = max(next_power_of_two, _MIN_CONTEXT)
    if min_length > context:
        job.reject("rollout.max_response_length", f"the model's context has {context} tokens")

    # vLLM does not start unless the longest sample fits in the model's context and in the KV
    # cache. The trainer also needs it to fit in the token budget of one micro-batch.
    cache_bytes = partial(count_cache_bytes, shape, layout.engine)
    cache_limit = _MAX_CACHE_SHARE * layout.cache_bytes
    cached_length = bisect(range(1, wanted_length + 1), cache_limit, key=cache_bytes)
    budget = get_token_budget(job.plan.batch, job.model.tokens_per_sample) or wanted_length
    length = max(min(wanted_length, context, cached_length, budget), min_length)
    if length < wanted_length:
        job.add_note("max_model_len shortens the responses to long prompts. Raise it only within")
        job.add_note("the model's context, the KV cache and the token budget of a micro-batch.")
    yield "prompt_limit", min(prompt_limit, length - 1)  # a response needs at least one token
    yield "rollout.max_response_length", rollout.max_response_length
    yield "rollout.max_context_length", length


def _list_placement(job: ExportJob, mode: str) -> Settings:
    """Yield the GPUs of the trainer and the generators, and how far generation may run ahead."""
    rollout = get_rollout(job.plan)
    trainer = trainer_cluster(job.plan.cluster, rollout)
    num_updates = rollout.num_samples // job.plan.batch.global_
    yield "trainer_nodes", trainer.nodes
    yield "trainer_gpus_per_node", trainer.gpus_per_node
    if rollout.gpus:
        # Generators with their own GPUs get the weights over NCCL. The experimental trainers and
        # the V1 trainer read the size of that pool from different tables.
        role = "rollout" if mode in _EXPERIMENTAL_PROGRAMS else "standalone"
        gpus_per_node = _count_generator_gpus_per_node(job)
        yield f"{role}_nodes", rollout.gpus // gpus_per_node
        yield f"{role}_gpus_per_node", gpus_per_node
        yield "actor_rollout_ref.hybrid_engine", False
        yield f"{ROLLOUT}checkpoint_engine.backend", "nccl"

    if mode in _EXPERIMENTAL_PROGRAMS:
        # The trainer recomputes the old log-probabilities instead of reusing the generators'.
        yield "skips_old_policy", False
    else:
        yield "mode", mode

    # Each trainer has its own options for staleness and for the updates between weight syncs.
    if mode in {"colocate_async", "separate_async"}:
        yield f"{mode}_lead", rollout.max_staleness
    if mode == "separate_async":
        yield "updates_per_step", num_updates
    elif mode == "fully_async":
        yield "updates_per_sync", num_updates
        yield "rollout.max_staleness", rollout.max_staleness
        # verl turns them on by default, but a plan that has them gets another mode.
        yield "rollout.in_flight_updates", False
    elif mode == "one_step_off":
        yield "hydra.searchpath", ["pkg://verl.trainer.config"]  # its own works only in a checkout
        if rollout.num_samples % _AGENT_WORKERS:  # each takes an equal share
            yield f"{ROLLOUT}agent.num_workers", gcd(rollout.num_samples, _AGENT_WORKERS)


def _count_generator_gpus_per_node(job: ExportJob) -> int:
    """Return the GPUs that the trainer leaves on a node, or all if generators have whole nodes."""
    trainer = trainer_cluster(job.plan.cluster, get_rollout(job.plan))
    return job.gpus_per_node - trainer.gpus_per_node or job.gpus_per_node


def _list_micro_batches(job: ExportJob) -> Settings:
    plan = job.plan
    batch = job.plan.batch
    cp_size = job.plan.parallelism.context
    if budget := get_token_budget(batch, job.model.tokens_per_sample):
        yield "dynamic_batches", True
        # verl multiplies this budget per GPU by the CP size, so the quotient is rounded up.
        yield "batch.max_tokens", -(-budget // cp_size)
        return

    # Without a token budget, a micro-batch has a fixed number of samples.
    if batch.padding == "max-length":
        job.reject(
            "batch.padding", 'verl pads at most to the longest sample: use "longest" or "none"'
        )
    if not _uses_megatron(job) and get_rollout(plan).num_samples % plan.world_size:
        job.reject("rollout.prompts", f"verl needs a multiple of {plan.world_size} samples a step")
    yield "batch.micro", batch.micro
    for table in (ROLLOUT, REFERENCE):  # the forward-only passes have sizes of their own
        yield f"{table}log_prob_micro_batch_size_per_gpu", batch.micro
    if batch.padding == "longest":
        if cp_size > 1:
            job.reject("batch.padding", 'context parallelism needs "none" or "packed"')
        yield "batch.padding=none", False
        if _uses_megatron(job):
            yield f"{MEGATRON}use_remove_padding", False
            yield f"{MEGATRON}pad_bshd_to_minibatch_max", False


def _list_offload(job: ExportJob) -> Settings:
    states = find_rollout_memory(job.plan).offloaded
    is_megatron = _uses_megatron(job)
    configurable_states = ["weights", "optimizer"]
    if is_megatron:  # the FSDP engine always offloads the reference model
        configurable_states.append("reference")
    for state in configurable_states:
        fsdp_name, megatron_name = VERL_OPTIONS.accepted(f"rollout.offload={state}")
        yield megatron_name if is_megatron else fsdp_name, state in states
    has_copy = has_reference(job.plan.training) and not job.plan.model.lora_rank
    if has_copy and not is_megatron and "reference" not in states:
        job.add_note(
            'verl keeps the reference model on the host: add "reference" to rollout.offload.'
        )


def _list_generators(job: ExportJob, layout: GeneratorMemory) -> Settings:
    rollout = get_rollout(job.plan)
    # An engine must divide a node or fill whole nodes. If it has several TP groups, none of them
    # may cross a node.
    engine_size = max(layout.tp_size, rollout.expert)
    gpus_per_node = _count_generator_gpus_per_node(job)
    splits_tp_group = engine_size > layout.tp_size and gpus_per_node % layout.tp_size
    if splits_tp_group or (engine_size % gpus_per_node and gpus_per_node % engine_size):
        problem = f"verl cannot place generators of {engine_size} GPUs on nodes of {gpus_per_node}"
        job.issues.append(PlanIssue("rollout.tensor", problem, "use a divisor or a multiple"))

    yield f"{ROLLOUT}name", "vllm"
    if job.plan.training.precision == "fp16":
        yield f"{ROLLOUT}dtype", DTYPES["fp16"]
    yield "rollout.tensor", layout.tp_size
    if rollout.expert > 1:  # vLLM's EP group consists of an engine's TP x DP ranks
        yield "engine_dp_size", rollout.expert // layout.tp_size
        yield "rollout.expert", rollout.expert
    yield "rollout.memory_fraction", layout.memory_fraction
    yield "rollout.cuda_graph=false", not rollout.cuda_graph
    # vLLM rejects more sequences than tokens in an iteration.
    yield "rollout.max_sequences", min(rollout.max_sequences, rollout.max_batched_tokens)
    yield "rollout.max_batched_tokens", rollout.max_batched_tokens
    if not rollout.gpus:
        yield "rollout.sleep", rollout.sleep
    if rollout.quantization not in {None, "none"}:
        job.require("rollout.quantization", "none", "fp8")
        yield "rollout.quantization", "fp8"
    if rollout.fp8_cache:
        yield "rollout.fp8_cache", "fp8"
    if job.plan.model.lora_rank:
        yield f"{ROLLOUT}load_format", "safetensors"  # so that only the adapters are synchronized
