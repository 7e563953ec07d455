"""Export a torchrun command with the command-line overrides of torchtitan 0.2.2."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, pairwise

from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import build_launch_script, format_option
from rehearsal.simulator.interop.exporting.moe_router import apply_forced_balance
from rehearsal.simulator.interop.torchtitan_models import find_flavor
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_CP_METHODS
from rehearsal.simulator.planning.libraries.families.torchtitan import (
    TORCHTITAN_OPTIONS,
    TORCHTITAN_SCHEDULES,
    reshards_by_default,
)
from rehearsal.simulator.planning.libraries.layout_rules import checkpoint_interval
from rehearsal.simulator.planning.rules.context_expert_parallelism import num_experts

SUPPORTED_KEYS = (
    *("parallelism.recompute_stops", "training.offload", "training.quantized"),
    *("training.moe_dispatcher", "training.offload_parameters"),
)
"""Keys that this format expresses, in addition to the layout."""
_QUANTIZATION_RECIPES = {"fp8": "float8", "mxfp8": "mx"}
_RELEASE_CHECK = (
    "",
    "# A checkout has no version, and passes.",
    """query='import importlib.metadata as m; print(m.version("torchtitan"))'""",
    'found=$("${PYTHON:-python}" -c "$query" 2>/dev/null || true)',
    'if [[ -n "$found" && "$found" != 0.2.2* ]]; then',
    '    echo "This needs torchtitan 0.2.2, but found $found: pip install torchtitan==0.2.2" >&2',
    "    exit 1",
    "fi",
)


def render(job: ExportJob) -> str:
    """Return the text of the torchtitan launch script for the exported plan."""
    overrides = (
        *_model_options(job),
        *_training_options(job),
        *_parallel_degree_options(job),
        *_pipeline_options(job),
        *_checkpointing_options(job),
    )
    return build_launch_script(
        job, "-m torchtitan.train", {"OVERRIDES": overrides}, {}, _RELEASE_CHECK
    )


def dp_shard_degree(job: ExportJob) -> int:
    """Return torchtitan's shard degree, which does not count the context-parallel ranks."""
    parallelism = job.plan.parallelism
    return parallelism.shard // parallelism.context if parallelism.zero == 3 else 1


def reshard_policy(job: ExportJob) -> str:
    """Return `fsdp_reshard_after_forward`, which is `default` wherever that runs the plan."""
    parallelism = job.plan.parallelism
    if parallelism.zero != 3:
        return "never"
    if parallelism.reshard == reshards_by_default(parallelism.pipeline):
        return "default"
    return "always" if parallelism.reshard else "never"


def module_names_by_stage(job: ExportJob, head: str) -> list[list[str]]:
    """Return the modules of each pipeline stage, given the name of the LM head."""
    names = [
        [f"layers.{index}" for index in range(start, end)]
        for start, end in pairwise([0, *accumulate(job.layers_per_stage)])
    ]
    names[0].insert(0, "tok_embeddings")
    names[-1] += ["norm", head]
    return names


def _format_key_option(key: str, *values: object) -> str:
    return format_option(TORCHTITAN_OPTIONS[key], *values)


def _model_options(job: ExportJob) -> Iterator[str]:
    shape = job.model.shape
    job.add_note(
        "For torchtitan 0.2.2. CONFIG_FILE is the TOML file with your data, tokenizer"
        " and learning rate.",
        "Later versions reject these options. For 0.4, export with --to torchtitan-0.4.",
    )
    yield '--job.config_file "${CONFIG_FILE:?set it to a torchtitan TOML file}"'
    if shape is None or shape.family != "llama":
        job.reject_model("it is not a Llama-style transformer")
    elif flavor := find_job_flavor(job):
        yield format_option("model.name", flavor[0])
        yield format_option("model.flavor", flavor[1])
    else:
        job.add_note(
            f"torchtitan has no built-in {job.model.name}: register it, and set"
            " model.name and model.flavor in CONFIG_FILE."
        )
    yield _format_key_option("model.sequence_length", job.model.tokens_per_sample)


def find_job_flavor(job: ExportJob) -> tuple[str, str] | None:
    """Return the name and flavor of the built-in model that the job trains, if there is one."""
    # `find_flavor` does not compare these.
    keys = ("model.tied_embeddings", "model.shared_experts", "model.dense_layers")
    is_changed = job.plan.model.name and any(map(job.plan.source.is_written, keys))
    return find_flavor(job.model.shape) if job.model.shape and not is_changed else None


def _training_options(job: ExportJob) -> Iterator[str]:
    plan = job.plan
    parallelism = job.plan.parallelism
    precision = plan.training.precision
    job.require("training.precision", "bf16", "fp8", "mxfp8", "fp32")
    job.require("training.gradient_precision", "fp32")
    job.require("training.optimizer", "adam")
    # A pipeline splits the local batch into micro-batches itself.
    local_batch_size = plan.batch.micro
    if parallelism.pipeline > 1:
        local_batch_size *= plan.num_microbatches
    yield _format_key_option("batch.global", plan.batch.global_)
    yield _format_key_option("local_batch_size", local_batch_size)
    yield _format_key_option("run.steps", job.train_steps)
    # An FP8 job has bf16 as its mixed-precision dtype, and converters replace its GEMMs.
    yield _format_key_option("training.precision", "float32" if precision == "fp32" else "bfloat16")
    if precision in _QUANTIZATION_RECIPES:
        yield from _quantization_options(job, _QUANTIZATION_RECIPES[precision])
    if plan.training.has_cpu_optimizer:
        if parallelism.zero != 3:  # the offload is a policy of FSDP
            job.reject("training.offload", "it needs parallelism.zero = 3")
        yield _format_key_option("training.offload")
    if plan.traits.compiles_blocks:
        yield _format_key_option("compile")
        yield _format_key_option("compiled_components", "model,loss")
    else:  # the user's TOML file may enable it
        yield format_option("compile.no_enable")


def _quantization_options(job: ExportJob, recipe: str) -> Iterator[str]:
    quantized_gemms = job.plan.training.quantized
    converters = []
    # Linear layers and the experts' grouped GEMMs have separate converters.
    if quantized_gemms != "experts":
        converters.append(f"quantize.linear.{recipe}")
    if quantized_gemms != "dense" and num_experts(job.model):
        converters.append(f"quantize.grouped_mm.{recipe}")
        yield format_option(f"quantize.grouped_mm.{recipe}.fqns", "experts")
    if converters:
        yield _format_key_option("converters", ",".join(converters))


def _parallel_degree_options(job: ExportJob) -> Iterator[str]:
    """Yield all parallel degrees, even those of 1, to override torchtitan's TOML config."""
    parallelism = job.plan.parallelism
    # torchtitan splits the DP size into a replicate degree and a shard degree.
    yield _format_key_option("parallelism.data", parallelism.data // dp_shard_degree(job))
    yield _format_key_option("parallelism.shard", dp_shard_degree(job))
    for name in ("tensor", "pipeline", "context", "expert"):
        yield _format_key_option(f"parallelism.{name}", getattr(parallelism, name))
    if parallelism.expert > 1:
        etp_degree = 1 if parallelism.has_unsharded_experts else parallelism.tensor
        backend = "deepep" if get_dispatcher(job) == "deepep" else "standard"
        yield _format_key_option("parallelism.expert_tensor", etp_degree)
        yield _format_key_option("parallelism.expert_neighbours", backend)
    if apply_forced_balance(job):
        yield _format_key_option("parallelism.expert_imbalance=1")
    if parallelism.zero == 3:
        yield _format_key_option("parallelism.reshard", reshard_policy(job))
    if parallelism.async_tensor:
        yield _format_key_option("parallelism.async_tensor")
    if parallelism.context > 1:
        key = "parallelism.context_method"
        balancer = "headtail" if parallelism.context_balanced else "None"
        yield _format_key_option(key, job.library_value(key, TORCH_CP_METHODS))
        yield _format_key_option("parallelism.context_balanced", balancer)


def _pipeline_options(job: ExportJob) -> Iterator[str]:
    if job.plan.parallelism.pipeline == 1:
        return
    key = "parallelism.schedule"
    yield _format_key_option(key, job.library_value(key, TORCHTITAN_SCHEDULES))
    yield _format_key_option("batch.micro", job.plan.batch.micro)
    # Naming each stage's modules fixes the plan's partition. Each stage is one further argument.
    yield _format_key_option("stage_modules")
    yield from (f"    {','.join(names)}" for names in module_names_by_stage(job, head="output"))


def _checkpointing_options(job: ExportJob) -> Iterator[str]:
    parallelism = job.plan.parallelism
    interval = checkpoint_interval(parallelism)
    # The selective mode has one option: a number N for every Nth layer, or "op" for operators.
    if interval or parallelism.recompute in {"operators", "compiled-operators"}:
        yield _format_key_option("parallelism.recompute", "selective")
        yield _format_key_option("parallelism.layers", interval or "op")
    else:
        yield _format_key_option("parallelism.recompute", parallelism.recompute)
    if (
        parallelism.recompute.endswith("operators")
        and parallelism.expert > 1
        and parallelism.reshard
    ):
        job.add_note(
            'With PyTorch 2.13, per-op checkpointing fails under EP. Use recompute = "full".'
        )
    if parallelism.recompute_stops:
        yield format_option("activation_checkpoint.early_stop")


def get_dispatcher(job: ExportJob) -> str:
    """Return the plan's token dispatcher, and record an error if the library lacks it."""
    if job.plan.parallelism.expert == 1:
        return "nccl"
    if job.plan.training.moe_dispatcher:
        job.require("training.moe_dispatcher", *job.library.traits.moe_dispatchers)
    return job.plan.moe_dispatcher
