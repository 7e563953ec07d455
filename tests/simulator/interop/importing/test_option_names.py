"""Import reads back the options that OOM advice and export print, and keeps a job's tool."""

import json
import re
from contextlib import suppress

import pytest

from rehearsal import PlanError, export_plan
from rehearsal.simulator.interop.importing.plan_builder import REASON_UNRECOGNIZED
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from tests.simulator.interop.exporting.helpers import make_plan, random_supported_plans
from tests.simulator.interop.importing.helpers import (
    MEGATRON_COMMAND,
    has_warning,
    import_files,
    plan_value,
)

VALUES = {
    "batch.evaluation": 2,
    "batch.micro": 4,
    "model.lora_rank": 32,
    "model.attention": "flash",
    "model.kernels": "liger",
    "model.quantization": "nf4",
    "model.sequence_length": 1024,
    "parallelism.context": 2,
    "parallelism.expert": 2,
    "parallelism.pipeline": 2,
    "parallelism.shard": 8,
    "parallelism.tensor": 2,
    "parallelism.zero": 2,
    "training.precision": "bf16",
}
"""The values to try for the plan keys that are not switches."""
NOT_OPTIONS = {"training.library", "parallelism.balance"}
"""Their advice names a file or a command."""
UNREAD_OPTIONS = {"parallelism.module_fqns_per_model_part"}
"""Import warns about torchtitan's list of each stage's modules, and uses the default split."""
TRAINER_COMMAND = "trl sft --model_name_or_path mistralai/Mixtral-8x7B-v0.1"


def nest(dotted):
    tables = {}
    for key, value in dotted.items():
        *path, name = key.split(".")
        table = tables
        for part in path:
            table = table.setdefault(part, {})
        table[name] = int(value) if value.isdigit() else value
    return tables


def megatron_job(flags, _settings):
    base = "--num-experts 8 --moe-router-topk 2"
    tensor = "--tensor-model-parallel-size 2" if "sequence-parallel" in flags else ""
    sharded = "--use-distributed-optimizer" if "instances" in flags else ""
    return {"job.sh": f"{MEGATRON_COMMAND} {base} {tensor} {sharded} {flags}"}


def megatron_deepspeed_job(flags, settings):
    config = nest({"zero_optimization.stage": "1", **settings})
    command = f"{MEGATRON_COMMAND} --deepspeed --deepspeed_config ds/config.json {flags}"
    return {"job.sh": command, "ds/config.json": json.dumps(config)}


def trainer_job(flags, _settings):
    command = TRAINER_COMMAND.replace("sft", "dpo") if "ref_log" in flags else TRAINER_COMMAND
    adapters = "--use_peft true" if "4bit" in flags else ""
    evaluation = "--eval_strategy steps" if "eval_batch" in flags else ""
    return {"job.sh": f"{command} {adapters} {evaluation} {flags}"}


def deepspeed_job(flags, settings):
    stage = "3" if any("offload_param" in name for name in settings) else "1"
    config = nest({"zero_optimization.stage": stage, **settings})
    job = trainer_job(f"--deepspeed ds/config.json {flags}", {})
    return {**job, "ds/config.json": json.dumps(config)}


def accelerate_job(flags, settings):
    lines = ["distributed_type: FSDP", "num_processes: 8"]
    for table, prefix in (("fsdp_config", "fsdp_"), ("parallelism_config", "parallelism_")):
        entries = {"fsdp_version": 2, **settings}.items()
        lines += [f"{table}:", *(f"  {k}: {v}" for k, v in entries if k.startswith(prefix))]
    return {**trainer_job(flags, {}), "accelerate.yaml": "\n".join(lines)}


def torchtitan_job(_flags, settings):
    entries = {"model.name": '"deepseek_v3"', "model.flavor": '"16B"'}
    entries |= {"job.description": '"test"', "training.seq_len": 2048, **settings}
    return {"job.toml": "\n".join(f"{name} = {value}" for name, value in entries.items())}


def list_advice(library, write_job, **parallelism):
    """Yield a test case for each option that OOM advice can print for a library."""
    plan = make_plan(library, nodes=1, batch={"micro": 4}, parallelism=parallelism)
    options = LIBRARIES[library].get_memory_options(plan)
    for key, spelling in options.spellings.items():
        values = spelling if isinstance(spelling, dict) else [VALUES.get(key, True)]
        for value in values if key not in NOT_OPTIONS else ():
            text = options.format_option(key, value, plan)
            yield pytest.param(
                write_job, key, value, text, id=f"{write_job.__name__}-{key}-{value}"
            )


# The advice for `ddp`, `fsdp`, `unsloth` and `torchtitan-0.4` is Python, which import cannot read.
@pytest.mark.parametrize(
    ("write_job", "key", "value", "advice"),
    [
        *list_advice("megatron-lm", megatron_job),
        *list_advice("deepspeed", megatron_deepspeed_job, tensor=2),
        *list_advice("deepspeed", deepspeed_job),
        *list_advice("hf-ddp", trainer_job),
        *list_advice("hf-fsdp", accelerate_job),
        *list_advice("torchtitan", torchtitan_job),
    ],
)
def test_following_advice_and_importing_gives_the_advised_value(
    write_job, key, value, advice, tmp_path
):
    parts = advice.split(", ")
    flags = " ".join(part for part in parts if part.startswith("--"))
    settings = dict(re.split(": | = ", part) for part in parts if not part.startswith("--"))

    cluster = ("cluster.nodes=1", "cluster.gpus_per_node=8")

    result = import_files(tmp_path, write_job(flags, settings), *cluster)

    assert not has_warning(result, REASON_UNRECOGNIZED)
    if key == "model.attention":  # unset where it is the default
        assert result.plan.build_model().shape.attention == value
    else:
        assert plan_value(result.plan, key) == value


@pytest.mark.parametrize(
    ("library", "file"),
    [
        ("megatron-lm", "job.sh"),
        ("deepspeed", "job.json"),
        ("hf-ddp", "job.yaml"),
        ("hf-fsdp", "job.yaml"),
        ("torchtitan", "job.sh"),
    ],
)
def test_import_recognizes_every_exported_option(library, file, tmp_path):
    config = torchtitan_job("", {}) if library == "torchtitan" else {}
    texts = []
    for plan in random_supported_plans(library, 12):
        with suppress(PlanError):  # a model that the format cannot express
            texts.append(export_plan(plan))

    assert texts
    for text in texts:
        warnings = import_files(tmp_path, {file: text, **config}).warnings
        unread = {warning.split()[0] for warning in warnings if REASON_UNRECOGNIZED in warning}
        assert unread <= UNREAD_OPTIONS


@pytest.mark.parametrize(
    "parallelism",
    [{"expert": 16, "expert_neighbours": 8}, {"context": 2, "context_balanced": False}],
)
def test_torchtitan_export_then_import_keeps_dispatch_and_balancing(parallelism, tmp_path):
    text = export_plan(make_plan("torchtitan", "qwen3-30b-a3b", parallelism=parallelism))

    imported = import_files(tmp_path, {"job.sh": text}).plan.parallelism

    assert {name: getattr(imported, name) for name in parallelism} == parallelism


@pytest.mark.parametrize(
    ("command", "tool"),
    [
        ("trl sft --model_name_or_path Qwen/Qwen3-1.7B", "trl"),
        ("swift sft --model Qwen/Qwen3-1.7B", "ms-swift"),
        ("python train.py --model_name_or_path Qwen/Qwen3-1.7B --bf16", "hf-trainer"),
        (MEGATRON_COMMAND, None),
    ],
)
def test_imported_plan_keeps_its_tool(command, tool, tmp_path):
    assert import_files(tmp_path, {"job.sh": command}).plan.training.tool == tool
