"""The layouts that each training library can launch, read from its source.

Only the layout is covered: the keys of `[parallelism]`. A feature counts as supported
if the library's own configuration enables it, without changes to the library.
"""

from __future__ import annotations

import re
from dataclasses import replace

from rehearsal.simulator.planning.building import build_model, divided
from rehearsal.simulator.planning.libraries.support import (
    Conflict,
    Job,
    Support,
    is_hybrid_sharded,
    only_recomputes,
)
from rehearsal.simulator.planning.tables.index import ParallelismSection


def _checkpointed(mesh: ParallelismSection, key: str, pattern: str) -> int | None:
    """The number in `pattern`, if the only override recomputes the blocks of `key`."""
    if len(mesh.layers) != 1 or mesh.recompute != "none":
        return None
    (rule,) = mesh.layers
    given = rule.model_dump(exclude_none=True)
    found = re.fullmatch(pattern, given.pop(key, "").strip())
    is_plain = given.pop("match") in {"block", "block*", "*block", "*block*", "*"}
    return int(found[1]) if found and is_plain and given == {"recompute": "full"} else None


def checkpointed_per_stage(mesh: ParallelismSection) -> int | None:
    """N, if the first N blocks of each stage are recomputed (Megatron's `block`)."""
    key = "stage_blocks"
    if mesh.num_stages == 1 and mesh.layers and mesh.layers[0].stage_blocks is None:
        key = "blocks"
    return _checkpointed(mesh, key, r"0?:([1-9]\d*)")


def checkpoint_interval(mesh: ParallelismSection) -> int | None:
    """N, if every Nth block is recomputed (torchtitan's selective checkpointing)."""
    return _checkpointed(mesh, "blocks", r"0?::([1-9]\d*)")


def _chooses_blocks(mesh: ParallelismSection) -> bool:
    return all(map(only_recomputes, mesh.layers))


def _has_experts(job: Job) -> bool:
    return any(layer.expert_parameters for layer in set(build_model(job.model).layers))


def _is_named(job: Job, *prefixes: str) -> bool:
    name = build_model(job.model).name
    return name.lower().replace("_", "-").startswith(prefixes)


def _tokens(job: Job) -> int:
    return build_model(job.model).tokens_per_sample


def _recomputes(job: Job, *modules: str) -> bool:
    mesh = job.parallelism
    named = mesh.recompute_modules if mesh.recompute == "selective" else None
    return any(module in modules for module in named or ())


def _splits_kv_heads(job: Job) -> bool:
    mesh = job.parallelism
    if mesh.context == 1 or mesh.context_method != "ulysses":
        return False
    # MLA has no grouped heads to split.
    kv_heads = divided(build_model(job.model)).get("kv_heads", 0)
    return kv_heads % (mesh.tensor * mesh.context) > 0


def _micro_batches(job: Job) -> int:
    return job.batch.global_ // (job.batch.micro * job.parallelism.data)


def _is_model_parallel(mesh: ParallelismSection) -> bool:
    return mesh.tensor * mesh.pipeline * mesh.context * mesh.expert > 1


_SHARDED_PIPELINE = Conflict(
    "zero",
    "ZeRO stage 2 or 3 with pipeline parallelism",
    "use zero = 1",
    lambda job: job.parallelism.pipeline > 1 and job.parallelism.zero > 1,
)
_SHARDED_CONTEXT = Conflict(
    "shard",
    "a shard group that does not contain whole context-parallel groups",
    "use a multiple of parallelism.context",
    lambda job: job.parallelism.zero > 0 and job.parallelism.shard % job.parallelism.context > 0,
)

MEGATRON = Support(
    version="Megatron-LM 0.20.0 (d98e8a64)",
    source="megatron/training/arguments.py, core/transformer/transformer_config.py,"
    " core/transformer/moe/moe_layer.py",
    zero=(0, 1, 2, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "async_tensor"),
        *("expert_tensor", "expert_neighbours", "shard", "overlap_gather", "stages"),
        *("balance", "order", "overlap_passes", "recompute_divided"),
        "recompute_modules",
    ),
    schedules=("1f1b", "interleaved"),
    context_methods=("ring", "all-gather", "ulysses"),
    recompute=("none", "selective", "full"),
    allows_overrides=lambda mesh: checkpointed_per_stage(mesh) is not None,
    conflicts=(
        # Torch FSDP2 and Megatron-FSDP v2 reject pipelines, and v1 has no test of one.
        _SHARDED_PIPELINE,
        Conflict(
            "sequence",
            "MoE layers with tensor parallelism but without sequence parallelism",
            "set sequence = true",
            lambda job: (
                job.parallelism.tensor > 1 and not job.parallelism.sequence and _has_experts(job)
            ),
        ),
        Conflict(
            "context",
            "a sequence length that is not a multiple of 2 x context",
            "lower context",
            lambda job: (
                job.parallelism.context > 1 and _tokens(job) % (2 * job.parallelism.context) > 0
            ),
        ),
        Conflict(
            "context",
            "Ulysses with KV heads that are not divisible by tensor x context",
            'lower context, or use context_method = "ring"',
            _splits_kv_heads,
        ),
        Conflict(
            "recompute_divided",
            "sharding checkpointed activations with sequence parallelism",
            "remove the key",
            lambda job: job.parallelism.recompute_divided and job.parallelism.sequence,
        ),
        Conflict(
            "overlap_gather",
            "overlapping the parameter all-gather but not the gradient reduction",
            "set synchronization.overlap = true, or overlap_gather = false",
            lambda job: job.parallelism.overlap_gather and not job.synchronization.overlap,
        ),
        Conflict(
            "overlap_sends",
            "overlapped pipeline sends without the interleaved schedule",
            "remove the key",
            lambda job: (
                bool(job.parallelism.overlap_sends)
                and job.parallelism.pipeline > 1
                and job.parallelism.schedule == "1f1b"
            ),
        ),
        Conflict(
            "overlap_sends",
            "blocking sends in an interleaved pipeline of 2 ranks",
            "remove the key",
            lambda job: (
                job.parallelism.overlap_sends is False
                and job.parallelism.pipeline == 2
                and job.parallelism.schedule == "interleaved"
            ),
        ),
        Conflict(
            "overlap_passes",
            "overlapping passes without expert parallelism or with full recomputation",
            "remove the key",
            lambda job: (
                bool(job.parallelism.overlap_passes)
                and (
                    job.parallelism.expert == 1
                    or job.parallelism.recompute == "full"
                    or bool(job.parallelism.layers)
                )
            ),
        ),
        Conflict(
            "overlap_passes",
            "overlapping passes with recomputed MoE layers or several MTP layers",
            "remove the key",
            lambda job: (
                bool(job.parallelism.overlap_passes)
                and (_recomputes(job, "moe") or (job.model.mtp_layers or 0) > 1)
            ),
        ),
        Conflict(
            "recompute_modules",
            "recomputing moe_act or layernorm with delayed FP8 scaling",
            "remove them, or training.scale_group",
            lambda job: (
                job.training.scale_group != "none" and _recomputes(job, "moe_act", "layernorm")
            ),
        ),
    ),
)

DEEPSPEED = Support(
    version="DeepSpeed 0.20.3",
    source="deepspeed/runtime/: engine.py, pipe/engine.py, pipe/module.py,"
    " zero/config.py; module_inject/auto_ep_folding.py",
    zero=(0, 1, 2, 3),
    features=(*("tensor", "pipeline", "context", "expert", "expert_tensor"), "recompute_divided"),
    schedules=("1f1b",),
    context_methods=("ulysses",),
    conflicts=(
        _SHARDED_PIPELINE,
        Conflict(
            "context",
            "Ulysses with tensor, pipeline or expert parallelism",
            "remove context",
            lambda job: (
                job.parallelism.context > 1
                and job.parallelism.tensor * job.parallelism.pipeline * job.parallelism.expert > 1
            ),
        ),
        Conflict(
            "expert",
            "expert and tensor parallelism with sharded experts or a pipeline",
            "use tensor = 1, or expert_tensor = 1 without a pipeline",
            lambda job: (
                min(job.parallelism.expert, job.parallelism.tensor) > 1
                and (not job.parallelism.has_whole_experts or job.parallelism.pipeline > 1)
            ),
        ),
    ),
)

_TORCHTITAN_CONFLICTS = (
    _SHARDED_CONTEXT,
    Conflict(
        "zero",
        "DDP combined with another kind of parallelism",
        "use zero = 3",
        lambda job: (
            job.parallelism.zero == 0
            and job.parallelism.replicas > 1
            and _is_model_parallel(job.parallelism)
        ),
    ),
    Conflict(
        "context",
        "a sequence length that is not a multiple of 2 x tensor x context",
        "lower tensor or context",
        lambda job: (
            job.parallelism.tensor * job.parallelism.context > 1
            and _tokens(job) % (2 * job.parallelism.tensor * job.parallelism.context) > 0
        ),
    ),
    Conflict(
        "schedule",
        "the 1f1b schedule with fewer micro-batches than stages",
        'lower batch.micro, or use "gpipe"',
        lambda job: (
            job.parallelism.schedule == "1f1b" and _micro_batches(job) < job.parallelism.pipeline
        ),
    ),
)
_TORCHTITAN_0_2_CONFLICTS = (
    Conflict(
        "sequence",
        "tensor parallelism without sequence parallelism",
        "set sequence = true",
        lambda job: job.parallelism.tensor > 1 and not job.parallelism.sequence,
    ),
    Conflict(
        "expert_neighbours",
        "DeepEP with expert tensor parallelism",
        "set expert_tensor = 1",
        lambda job: (
            job.parallelism.expert_neighbours > 1
            and job.parallelism.tensor > 1
            and not job.parallelism.has_whole_experts
        ),
    ),
    Conflict(
        "pipeline",
        "pipeline parallelism for Qwen3 and gpt-oss",
        "remove the key",
        lambda job: job.parallelism.pipeline > 1 and _is_named(job, "qwen3", "gpt-oss"),
    ),
    Conflict(
        "context",
        "context parallelism for DeepSeek and gpt-oss, which use FlexAttention",
        "remove the key",
        lambda job: job.parallelism.context > 1 and _is_named(job, "deepseek", "gpt-oss"),
    ),
)
TORCHTITAN = Support(
    version="torchtitan 0.2.2, torch 2.13",
    source="torchtitan/: config/job_config.py, distributed/, models/*/infra/;"
    " torch/distributed/pipelining/schedules.py",
    zero=(0, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "expert_tensor"),
        *("expert_neighbours", "context_balanced", "shard", "reshard", "stages"),
        "balance",
    ),
    schedules=("1f1b", "gpipe", "interleaved", "zb-v", "dualpipe-v"),
    recompute=("none", "operators", "full"),
    allows_overrides=lambda mesh: checkpoint_interval(mesh) is not None,
    conflicts=(*_TORCHTITAN_CONFLICTS, *_TORCHTITAN_0_2_CONFLICTS),
)
TORCHTITAN_COMPILED = replace(
    TORCHTITAN,
    features=(*TORCHTITAN.features, "async_tensor"),
    recompute=("none", "operators", "compiled-operators", "full"),
)
TORCHTITAN_2026_08 = replace(
    TORCHTITAN,
    version="torchtitan (b5bcd76c)",
    source="torchtitan/: config/configs.py, distributed/activation_checkpoint.py,"
    " models/common/decoder.py",
    allows_overrides=lambda _: False,
    conflicts=(
        *_TORCHTITAN_CONFLICTS,
        Conflict(
            "expert_tensor",
            "sharding experts over both expert and tensor ranks",
            "set expert_tensor = 1",
            lambda job: (
                min(job.parallelism.expert, job.parallelism.tensor) > 1
                and not job.parallelism.has_whole_experts
            ),
        ),
    ),
)

DDP = Support(
    version="torch 2.13",
    source="torch/nn/parallel/distributed.py",
    zero=(0,),
    allows_overrides=_chooses_blocks,
)
_ZERO_2_ALONE = Conflict(
    "zero",
    "ZeRO stage 2 (SHARD_GRAD_OP) with HSDP, tensor or context parallelism",
    "use zero = 3",
    lambda job: (
        job.parallelism.zero == 2
        and (is_hybrid_sharded(job.parallelism) or _is_model_parallel(job.parallelism))
    ),
)
FSDP = Support(
    version="torch 2.13",
    source="torch/distributed/fsdp/",
    zero=(2, 3),
    features=("shard", "reshard"),
    allows_overrides=_chooses_blocks,
    conflicts=(_ZERO_2_ALONE,),
)
HF_DDP = Support(
    version="accelerate 1.16.0, transformers 5.27.1",
    source="accelerate/: parallelism_config.py, utils/dataclasses.py;"
    " transformers/training_args.py",
    zero=(0,),
)
HF_FSDP = replace(
    HF_DDP,
    zero=(2, 3),
    features=("tensor", "context", "shard", "reshard"),
    conflicts=(
        _ZERO_2_ALONE,
        _SHARDED_CONTEXT,
        Conflict(
            "shard",
            "replicating over all data-parallel ranks under FSDP",
            "use a shard group larger than parallelism.context",
            lambda job: (
                job.parallelism.data > 1 and job.parallelism.shard == job.parallelism.context
            ),
        ),
    ),
)

LLM_FOUNDRY = Support(
    version="Composer (008dac70)",
    source="composer/utils/parallelism.py",
    zero=(0, 2, 3),
    features=("tensor", "shard", "reshard"),
    allows_overrides=_chooses_blocks,
)
MAXTEXT = Support(
    version="MaxText (000b810b)",
    source="src/maxtext/configs/base.yml",
    zero=(0, 1, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "context_balanced"),
        "shard",
    ),
    schedules=("gpipe",),
    recompute=("none", "feed-forward", "all-but-qkv", "full"),
)
INTERNEVO = Support(
    version="InternEvo (00de6134)",
    source="configs/7B_sft.py",
    zero=(0, 1, 3),
    features=("tensor", "pipeline", "sequence", "shard", "overlap_gather"),
    schedules=("1f1b", "interleaved"),
    allows_overrides=lambda mesh: checkpointed_per_stage(mesh) is not None,
)
NANOTRON = Support(
    version="nanotron (2411b022)",
    source="src/nanotron/: config/parallelism_config.py, helpers.py",
    zero=(0, 1),
    features=("tensor", "pipeline", "context", "expert", "sequence"),
    schedules=("1f1b", "gpipe"),
)
FMS_FSDP = Support(
    version="fms-fsdp (00f20d5e)",
    source="fms_fsdp/config/training.py",
    zero=(0, 3),
    features=("shard",),
    allows_overrides=lambda mesh: checkpoint_interval(mesh) is not None,
    conflicts=(
        Conflict(
            "shard",
            "shard groups other than one node or all GPUs",
            "use cluster.devices_per_node",
            lambda job: (
                is_hybrid_sharded(job.parallelism)
                and job.parallelism.shard != job.cluster.devices_per_node
            ),
        ),
    ),
)
HOROVOD = replace(DDP, version="Horovod (2626dc87)", source="horovod/common/operations.cc")
TENSORFLOW = replace(
    DDP, version="TensorFlow (07ca5807)", source="tensorflow/python/training/device_setter.py"
)
MXNET = replace(DDP, version="MXNet (b84609d3)", source="src/kvstore/kvstore_dist.h")
