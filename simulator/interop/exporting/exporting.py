"""`export_plan(plan)`: the launch script or configuration file of a plan."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from rehearsal.models.quantization import Dequantize
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.exporting import accelerate, deepspeed, megatron, torchtitan
from rehearsal.simulator.interop.exporting.job import Job, value_of
from rehearsal.simulator.planning.libraries import LIBRARIES, unsupported
from rehearsal.simulator.planning.libraries.support import FEATURES
from rehearsal.simulator.planning.libraries.supported import MEGATRON
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.prediction.unused_keys import unused_keys


class _Format(NamedTuple):
    """An output format.

    Fields:
        libraries: the values of `training.library` that it launches.
        write: returns its text, and adds errors to the job.
        keys: the keys that it expresses, in addition to `_COMMON_KEYS`.
        carried: defaults that a plan keeps when it comes from another library,
            because they change its step time or memory and the format has options.
        is_script: whether it is a shell script, which can have a Slurm header.
    """

    libraries: tuple[str, ...]
    write: Callable[[Job], str]
    keys: tuple[str, ...]
    carried: tuple[str, ...] = ()
    is_script: bool = False


_GRADIENT_KEYS = ("synchronization.overlap", "training.gradient_precision")
_FORMATS: Mapping[str, _Format] = {
    "megatron-lm": _Format(
        tuple(name for name in LIBRARIES if LIBRARIES[name].support is MEGATRON),
        megatron.write,
        megatron.KEYS,
        carried=(*_GRADIENT_KEYS, "parallelism.overlap_gather"),
        is_script=True,
    ),
    "torchtitan": _Format(
        ("torchtitan", "torchtitan-compiled"), torchtitan.write, torchtitan.KEYS, is_script=True
    ),
    "deepspeed": _Format(("deepspeed",), deepspeed.write, deepspeed.KEYS, _GRADIENT_KEYS),
    "accelerate": _Format(
        ("hf-ddp", "hf-ddp-5", "hf-fsdp", "ddp", "fsdp"), accelerate.write, accelerate.KEYS
    ),
}
_ALIASES = {"megatron": "megatron-lm"}
_COMMON_KEYS = {
    *(f"parallelism.{name}" for name in FEATURES),
    *("parallelism.data", "parallelism.zero", "parallelism.schedule"),
    *("parallelism.virtual_stages", "parallelism.context_method"),
    *("parallelism.recompute", "parallelism.layers", "training.library"),
    *("training.precision", "training.gradient_precision", "training.optimizer"),
}
"""Keys that the library's record or every writer checks."""
_ASSUMPTIONS = {
    *("parallelism.expert_imbalance", "training.framework", "training.loss_copies"),
    *("training.loss_parallel", "training.foreach", "parallelism.root_embeddings"),
    *("training.convolution", "training.channels_last", "training.set_to_none"),
    *("training.gradient_copies", "training.gradient_buffers"),
    *("synchronization.algorithm", "synchronization.ring_order"),
}
"""Keys that describe the data, the user's code or NCCL, and are not launch options."""
_MODEL_OPTIONS = ("mtp_layers", "adapter_rank", "fused_loss", "loss_chunks")


def export_plan(
    plan: Plan | str | os.PathLike[str], to: str | None = None, *, slurm: bool = False
) -> str:
    """Return the launch script or configuration file that runs a plan.

    Automatic values, such as the micro-batch size and the layers per stage, are
    resolved as in a prediction. With another library than the plan's, the layout is
    kept and the remaining unset keys take that library's defaults.

    Args:
        plan: a plan, or the path of one.
        to: `megatron-lm`, `torchtitan`, `deepspeed`, `accelerate`, or a value of
            `training.library` that one of them launches. Default: the plan's library.
        slurm: add an `#SBATCH` header and `srun` to a Megatron-LM or torchtitan script.

    Raises:
        PlanError: names each key that the target cannot express.

    >>> print(export_plan("plan.toml", "deepspeed"))  # doctest: +SKIP
    """
    if not isinstance(plan, Plan):
        plan = Plan.load(plan)
    to = _ALIASES.get(to or "", to)
    target = _format_name(to, plan.training.library)
    output = _FORMATS[target]
    if slurm and not output.is_script:
        problem = f"{target} is exported as a configuration file, not as a script"
        raise PlanError([Fault("slurm", problem, "remove the option", given="--slurm")])
    resolved = _resolved(plan, target, to)
    job = Job(resolved, target, _layers_per_stage(resolved), has_slurm=slurm)
    job.faults.extend(unsupported(resolved))
    for note in _model_notes(resolved):
        job.note(note)
    text = output.write(job)
    for key in _inexpressible(resolved, output):
        job.refuse(key)
    if job.faults:
        first = {(fault.key, fault.remedy): fault for fault in reversed(job.faults)}
        raise PlanError(reversed(first.values()))
    return text


def _model_notes(plan: Plan) -> Iterator[str]:
    """Settings that belong in the user's code, because no launcher has them."""
    model = plan.model
    if rank := model.adapter_rank:
        yield f"Add LoRA adapters of rank {rank} to the model in your code."
    if targets := model.adapter_matrices:
        names = targets if isinstance(targets, str) else ", ".join(targets)
        yield f"LoRA target modules: {re.sub(r'[^-0-9A-Z_a-z, ]', '?', names)}."
    operators = (op for layer in set(plan.build_model().layers) for op in layer.operators)
    if first := next((op for op in operators if isinstance(op, Dequantize)), None):
        double = " with double quantization" * first.is_double
        yield f"Load the base weights in {first.format}{double} in your code."
    if model.kernels == "liger":
        yield "Apply Liger's kernels in your code: use_liger_kernel in Transformers."
    if plan.batch.padding == "packed":
        yield "Pack the samples into full sequences in your data pipeline."


def _format_name(to: str | None, library: str | None) -> str:
    wanted = to or library
    for name, output in _FORMATS.items():
        if wanted in {name, *output.libraries}:
            return name
    choices = ", ".join(_FORMATS)
    if to:
        problem = f"cannot export to {to!r}"
        raise PlanError([Fault("to", problem, f"use one of {choices}", given="--to")])
    problem = f"there is no export for {library}" if library else "is not set"
    raise PlanError([Fault("training.library", problem, f"pass --to with one of {choices}")])


def _resolved(plan: Plan, target: str, to: str | None) -> Plan:
    """The plan under the target's library, with the layout of its prediction."""
    chosen = with_micro_batches(plan)
    mesh, library = chosen.parallelism, plan.training.library
    changes: dict[str, Any] = {
        "batch.micro": chosen.batch.micro,
        "parallelism.zero": mesh.zero,
        "parallelism.recompute": mesh.recompute,
        "parallelism.sequence": mesh.sequence,
    }
    if mesh.zero and mesh.shard < mesh.replicas:
        changes["parallelism.shard"] = mesh.shard
    if mesh.balance == "time":
        changes["parallelism.stages"] = list(_layers_per_stage(chosen))
        changes["parallelism.balance"] = None
    if to not in {None, target}:
        changes["training.library"] = to
    elif library not in _FORMATS[target].libraries:
        trainer = "hf-fsdp" if mesh.zero or mesh.tensor > 1 else "hf-ddp"
        changes["training.library"] = trainer if target == "accelerate" else target
        changes |= {key: value_of(chosen, key) for key in _FORMATS[target].carried}
    return plan.replace(changes)


def _layers_per_stage(plan: Plan) -> tuple[int, ...]:
    return tuple(
        sum(layer.role == "block" for layer in each.stage.layers) for each in staged(plan).stages
    )


def _inexpressible(plan: Plan, output: _Format) -> list[str]:
    """Keys that change the prediction, but for which the format has no setting."""
    known = {*_COMMON_KEYS, *_ASSUMPTIONS, *output.keys}
    keys = [key for key in _written(plan) if key not in known and _differs(plan, key)]
    if "synchronization.scheme" in keys:  # the other keys only configure the scheme
        return ["synchronization.scheme"]
    unused = unused_keys(plan) if keys else {}
    return [key for key in keys if key not in unused]


def _written(plan: Plan) -> Iterator[str]:
    for table in ("parallelism", "training", "synchronization"):
        section = getattr(plan, table)
        names = type(section).model_fields
        yield from (f"{table}.{n}" for n in names if n in section.model_fields_set)
    yield from (f"model.{n}" for n in _MODEL_OPTIONS if n in plan.model.model_fields_set)


def _differs(plan: Plan, key: str) -> bool:
    """Whether a written key has another value than the library would give it."""
    try:
        return bool(value_of(plan, key) != value_of(plan.replace({key: None}), key))
    except PlanError:  # other keys depend on it
        return True
