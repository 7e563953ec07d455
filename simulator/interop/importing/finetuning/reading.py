"""A plan from a fine-tuning job's configs and command line."""

from __future__ import annotations

import re
from math import prod

from rehearsal.simulator.interop.importing.deepspeed import stated_batch, stated_precision
from rehearsal.simulator.interop.importing.draft import UNKNOWN_VALUE, Draft
from rehearsal.simulator.interop.importing.files import Files
from rehearsal.simulator.interop.importing.finetuning.merging import merged
from rehearsal.simulator.interop.importing.finetuning.model import SUPERVISED, read_model
from rehearsal.simulator.interop.importing.finetuning.reasons import explain
from rehearsal.simulator.interop.importing.finetuning.sharding import (
    deepspeed_config,
    read_backend,
    read_degrees,
)
from rehearsal.simulator.interop.importing.finetuning.tools import (
    AXOLOTL,
    SWIFT,
    TORCHTUNE,
    TRAINER,
    Tool,
    tool_of,
)
from rehearsal.simulator.interop.importing.launch import Launch, launched_on
from rehearsal.simulator.interop.importing.machine import Place, choose_device, connect
from rehearsal.simulator.interop.importing.numbers import flag, integer
from rehearsal.simulator.interop.importing.settings import Settings
from rehearsal.simulator.interop.importing.shell.expansion import readable

_DTYPES = {
    **dict.fromkeys(("bf16", "bfloat16"), "bf16"),
    **dict.fromkeys(("fp16", "float16"), "fp16"),
    **dict.fromkeys(("fp32", "float32", "no", "false"), "fp32"),
    "fp8": "fp8",
}
_OPTIMIZERS = {
    r"galore|apollo|lomo|4bit|lion|schedule_free|ademamix|came": None,
    r"8bit|bnb": "adam-8bit",
    r"adafactor": "adafactor",
    r"adagrad": "adagrad",
    r"muon": "muon",
    r"sgd": "sgd",
    r"adam": "adam",
}
"""The plan's optimizer by a pattern of its name; the first match counts."""
_PREFERENCE = re.compile(r"(?<![a-z])(dpo|grpo|ppo|kto|orpo|simpo|rloo|reward|rlhf)")
_PREFERENCE_SETTINGS = ("num_generations", "max_prompt_length", "beta")
_GLOBAL = ("global_batch_size", "total_batch_size")
_ROUNDS = "gradient_accumulation_steps"
_MICRO = (
    *("per_device_train_batch_size", "micro_batch_size", "per_gpu_train_batch_size"),
    "micro_train_batch_size",
)


_DIVIDED_BATCH = re.compile(r"\(\([\s(]*\$?\{?(\w*(?:batch|bs)\w*)\}?\s*/", re.IGNORECASE)


def read_finetuning(files: Files, launch: Launch | None, draft: Draft) -> None:
    """Fill in a plan from the files of a fine-tuning job."""
    said = _launched_on(files, launch, draft)
    settings = merged(files, launch)
    tool = tool_of(settings.values, launch.launchers if launch else ())
    draft.may_grow = False
    read_model(settings, tool, files, draft)
    _read_objective(settings, launch, draft)
    _read_precision(settings, tool, files, draft)
    _read_optimizer(settings, draft)
    _read_checkpointing(settings, tool, draft)
    read_degrees(settings, draft)
    is_hybrid = read_backend(settings, tool, files, draft)
    _place(settings, said, tool, draft)
    if is_hybrid and draft.number("cluster.nodes") > 1:
        draft.set("parallelism.shard", draft.number("cluster.devices_per_node"))
    _read_batch(settings, tool, files, draft)
    if launch:
        _guess_divided_batch(launch, draft)
    draft.set("run.steps", settings.number("max_steps", "max_train_steps"))
    settings.report(draft, explain)
    for line in launch.options.unknown + list(launch.options.strays()) if launch else ():
        draft.lose(line, UNKNOWN_VALUE)


def _launched_on(files: Files, launch: Launch | None, draft: Draft) -> Place:
    config = None
    if accelerate := files.get("accelerate"):
        nodes = max(1, integer(accelerate.content.get("num_machines")) or 1)
        total = max(0, integer(accelerate.content.get("num_processes")) or 0)
        config = Place(nodes, total // nodes)
        if total % nodes:
            reason = f"not a multiple of num_machines = {nodes}"
            draft.lose(f"num_processes = {total}", reason)
    if launch is None:
        return config or Place()
    said = launched_on(launch, draft, config)
    if launch.launchers or launch.slurm.tasks_per_node > 1 or config:
        return said
    if not any(said) and launch.words[:1] in (["python"], ["python3"]):
        return Place(1, 1)
    if said.per_node > 1:
        reason = "modelled as DDP, although Trainer then uses DataParallel"
        draft.lose(f"{said.per_node} GPUs without a launcher", reason)
    return said


def _read_objective(settings: Settings, launch: Launch | None, draft: Draft) -> None:
    names = ("stage", "rl", "rlhf_type")
    if settings.text(*names) not in {"", "sft", "pt", "false"}:
        draft.lose(settings.shown(*names), SUPERVISED)
    elif settings.raw(*_PREFERENCE_SETTINGS) is not None:
        draft.lose(settings.shown(*_PREFERENCE_SETTINGS), SUPERVISED)
    elif launch:
        words = (word.rpartition("/")[2] for word in launch.words[:3])
        for word in (*launch.options.programs, *words):
            if _PREFERENCE.search(word.lower()):
                draft.lose(word, SUPERVISED)


def _read_precision(settings: Settings, tool: Tool, files: Files, draft: Draft) -> None:
    is_auto = str(settings.values.get("bf16")).lower() in {"auto", "full"}
    has_bf16 = bool(settings.raw("bf16")) if is_auto else settings.flag("bf16")
    has_fp16, has_tf32 = settings.flag("fp16"), settings.flag("tf32")
    launcher = _DTYPES.get(settings.text("mixed_precision"))
    dtype = _DTYPES.get(settings.text("torch_dtype", "dtype"))
    config = deepspeed_config(settings, files)
    engine = stated_precision(config.content) if config else None
    precision = launcher if launcher != "fp32" else None
    if settings.flag("fp8") or launcher == "fp8":
        precision = "fp8"
    elif has_bf16 or settings.flag("pure_bf16") or settings.flag("bfloat16"):
        precision = "bf16"
    elif has_fp16 or settings.flag("float16"):
        precision = "fp16"
    elif tool is AXOLOTL and has_bf16 is None:
        precision = "bf16"
    precision = precision or engine or dtype
    if precision is None and (tool is TORCHTUNE or has_bf16 is False):
        precision = launcher or "fp32"
    single = "tf32" if has_tf32 else "fp32"
    draft.set("training.precision", single if precision == "fp32" else precision)
    usual = "bf16" if tool is SWIFT else single
    draft.guess("training.precision", usual, "the job sets neither bf16 nor fp16")


def _read_optimizer(settings: Settings, draft: Draft) -> None:
    name = settings.text("optim", "optimizer")
    if not name:
        return
    found = (plain for pattern, plain in _OPTIMIZERS.items() if re.search(pattern, name))
    optimizer = next(found, None)
    if optimizer is None:
        reason = "unsupported optimizer, modelled as Adam"
        draft.lose(settings.shown("optim", "optimizer"), reason)
    draft.set("training.optimizer", optimizer)
    if "cpuoffload" in name:
        draft.set("training.offload", True)
    if "paged" in name:
        reason = "paging is not modelled; the optimizer state stays on the GPU"
        draft.leave(settings.shown("optim", "optimizer"), reason)


def _read_checkpointing(settings: Settings, tool: Tool, draft: Draft) -> None:
    mode = settings.text("gradient_checkpointing", "activation_checkpointing")
    offload = settings.text("activation_offloading")
    is_on = (flag(mode) is not False) if mode else tool.has_checkpointing
    if settings.flag("disable_gradient_checkpointing"):
        is_on = False
    if settings.flag("fsdp_activation_checkpointing"):
        is_on = True
    if is_on is not None:
        draft.set("parallelism.recompute", "full" if is_on else "none")
    draft.guess("parallelism.recompute", "none", "gradient_checkpointing is not set")
    is_offloaded = "offload" in mode or mode == "unsloth"
    if is_offloaded or settings.flag("use_unsloth_gc") or offload not in {"", "false"}:
        draft.set("training.offload_activations", True)


def _place(settings: Settings, said: Place, tool: Tool, draft: Draft) -> None:
    """The cluster. Without a launcher, it is the smallest that the layout suggests."""
    inner = _model_parallel_size(draft)
    shards = settings.number("dp_shard_size", "parallelism_config_dp_shard_size")
    copies = settings.number("dp_replicate_size", "parallelism_config_dp_replicate_size")
    if shards and not said.per_node:
        said = Place.of(shards * (copies or 1) * inner)
    whole = settings.number(*_GLOBAL)
    portion = (settings.number(*_MICRO) or 0) * (settings.number(_ROUNDS) or 0)
    if whole and portion and whole % portion == 0 and not said.per_node:
        said = Place.of(whole // portion * inner)
    choose_device(draft)
    draft.set("cluster.nodes", said.nodes or None)
    draft.set("cluster.devices_per_node", said.per_node or None)
    is_sharded = draft.number("parallelism.zero", 0) > 0
    usual = max(inner, draft.number("parallelism.expert"), 8 if is_sharded else 1)
    remark = "the job sets no GPU count"
    if tool is TORCHTUNE:
        # Its configs begin with the command that launches them.
        if shown := re.search(r"--nproc.per.node[ =](\d{1,3})\b", draft.context):
            usual, remark = int(shown[1]), "from the command in the config's comments"
        elif "single_device" in draft.context:
            usual, remark = 1, "the config is for a single device"
    if "cluster.devices_per_node" in draft.fixed and tool is not TRAINER:
        draft.assume("cluster.nodes", 1, "")
    draft.guess("cluster.nodes", 1, "the job sets no node count")
    draft.guess("cluster.devices_per_node", usual, remark)
    connect(draft)
    if copies and copies > 1 and is_sharded:
        ranks = _replicas(draft) * draft.number("parallelism.context")
        draft.set("parallelism.shard", max(1, ranks // copies))


def _model_parallel_size(draft: Draft) -> int:
    return prod(draft.number(f"parallelism.{name}") for name in ("tensor", "context"))


def _replicas(draft: Draft) -> int:
    devices = draft.number("cluster.nodes") * draft.number("cluster.devices_per_node")
    return max(1, devices // _model_parallel_size(draft))


def _read_batch(settings: Settings, tool: Tool, files: Files, draft: Draft) -> None:
    config = deepspeed_config(settings, files)
    _, engine_micro, engine_rounds = stated_batch(config.content if config else {})
    draft.set("batch.micro", settings.number(*_MICRO) or engine_micro or None)
    remark = f"the job sets no micro-batch size, and this is {tool.name}'s default"
    draft.guess("batch.micro", tool.micro, remark)
    micro = draft.number("batch.micro")
    rounds = settings.number(_ROUNDS) or engine_rounds
    whole, replicas = settings.number(*_GLOBAL), _replicas(draft)
    if whole and not rounds:
        rounds = whole // max(1, micro * replicas)
    if tool is AXOLOTL and not rounds:
        rounds = (settings.number("batch_size") or 0) // max(1, micro)
    if tool is SWIFT and not rounds:
        draft.lose("gradient_accumulation_steps is not set", "1 is assumed")
    rounds = rounds or 1
    if whole and whole != micro * rounds * replicas:
        draft.lose(settings.shown(*_GLOBAL), "the other batch settings give another size")
    note = f"micro-batch {micro} x {rounds} accumulation steps x {replicas} replicas"
    draft.set("batch.global", micro * rounds * replicas, note)


def _guess_divided_batch(launch: Launch, draft: Draft) -> None:
    """The global batch of a script that divides it by a GPU count found at run time."""
    rounds = readable(launch.options.raw(_ROUNDS.replace("_", "-")))
    found = _DIVIDED_BATCH.search(rounds)
    whole = integer(launch.environment.get(found[1])) if found else None
    portion = max(1, draft.number("batch.micro") * _replicas(draft))
    if found and whole and whole >= portion and "batch.global" not in draft.fixed:
        del draft.values["batch.global"]
        remark = f"the script derives the accumulation steps from {found[1]} = {whole}"
        draft.guess("batch.global", whole // portion * portion, remark)
