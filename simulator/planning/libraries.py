"""What training libraries do unless they are told otherwise, as keys of a plan.

`training.library` names a row, which fills in what the plan leaves out. Whatever the
plan itself writes goes before it, and a plan without that key has the defaults of the
keys alone.

Rows are what a user gets who only names the library. Names with an addition are the
same library as its own recipes or another version set it: `megatron-recipe` is the
H100 recipe of Megatron-LM, `torchtitan-compiled` has `compile` switched on.

Limits: Megatron's buckets grow with the number of replicas, and have a fixed size here.
Horovod sums what is ready every few milliseconds, and fills its buffer only if that is
as much: a few MB of convolutional networks, as here.

Source: the libraries' own code, in the versions of August 2026 unless the name has one:
Megatron-LM `megatron/training/arguments.py`; Megatron-Bridge `recipes/common.py`; NeMo
`collections/llm/recipes`; DeepSpeed `runtime/zero/config.py`; torch 2.13
`nn/parallel/distributed.py` and `distributed/fsdp`; torchtitan 0.2.2 `config`;
transformers 4.57 `trainer.py`; LLM Foundry `mpt-7b.yaml`; MaxText `configs/base.yml`;
InternEvo `configs/7B_sft.py`; nanotron `config_tiny_llama.yaml`; fms-fsdp
`config/training.py`; Horovod `common/operations.cc`; TensorFlow
`training/device_setter.py`; MXNet `kvstore_dist.h`.

Megatron-DeepSpeed takes its norms from apex (`megatron/model/__init__.py`). That it
computes all blocks again is in the launch files and logs of
BLOOM, GLM-130B and GPT-NeoX: bigscience-a100 and large-runs-a100 in
`calibration/published`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.building import build_model
from rehearsal.simulator.planning.rules.sharding import has_effect
from rehearsal.simulator.planning.tables.index import (
    ClusterSection,
    ModelSection,
    ParallelismSection,
    Section,
    TrainingSection,
)
from rehearsal.simulator.planning.tables.schemes import schemes_with
from rehearsal.simulator.planning.tables.value_types import Library
from rehearsal.simulator.planning.text.dumping import toml_value
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownName
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import parse_quantity

_Values = Mapping[str, Mapping[str, Any]]
_Row = Mapping[str, object]
"""Values by dotted key; a function takes the plan's values so far, and may say None."""


def _format_of_compute(values: _Values) -> str | None:
    """Format of what is kept as it is computed with."""
    precision = values["training"]["precision"]
    return precision if precision in {"fp16", "bf16", "fp32"} else None


def _has_tensor_ranks(values: _Values) -> bool:
    return bool(values["parallelism"]["tensor"] > 1)


def _whole_sends(values: _Values) -> bool | None:
    """Whole activations to the next stage, unless ranks only hold their part."""
    return None if values["parallelism"]["sequence"] else False


def _device(values: _Values) -> Device | None:
    """Device of a plan; None for one with faults, which the rules refuse."""
    try:
        return catalogue.device(values["cluster"]["device"])
    except (KeyError, UnknownName):
        return None


def _joins_kernels(values: _Values) -> bool:
    """Whether the device's own compiler joins kernels, whatever the library's are."""
    device = _device(values)
    return device is not None and device.has_compiler


def _has_fp8(values: _Values) -> bool:
    """Whether a device is of the time of fp8; runs on others are mostly older."""
    device = _device(values)
    return device is not None and "fp8" in device.peak


def _overlaps_sends(values: _Values) -> bool | None:
    """Megatron's pipelines go on while they send since 2022, if interleaved."""
    is_interleaved = values["parallelism"]["schedule"] == "interleaved"
    return (is_interleaved and _has_fp8(values)) or None


def _overlaps_products(values: _Values) -> bool | None:
    """Tensor collectives beside the very products that need or feed them."""
    return (_has_tensor_ranks(values) and values["parallelism"]["sequence"]) or None


def _profile_with(kernels: Mapping[str, str]) -> Callable[[_Values], str | None]:
    """Profile with a library's kernels, by that which a device has by itself."""

    def profile(values: _Values) -> str | None:
        device = _device(values)
        return kernels.get(device.profile) if device else None

    return profile


def _attention_of_megatron(values: _Values) -> str | None:
    """Fused since 2023."""
    return "flash" if _has_fp8(values) else None


def _fused_attention(values: _Values) -> str | None:
    """Torch's fused attention, which scripts that train BERT are older than."""
    model = values["model"]
    is_bert = "bert" in f"{model['family']} {model['name']}"
    return None if is_bert else "flash"


def _node(values: _Values) -> int | None:
    """Devices of a node, where replicas of one device fill several nodes."""
    mesh, cluster = values["parallelism"], values["cluster"]
    degrees = (mesh[name] for name in ("tensor", "pipeline", "context", "expert"))
    is_alone = all(degree == 1 for degree in degrees)
    return cluster["devices_per_node"] if is_alone and cluster["nodes"] > 1 else None


def _recompute_of_splits(values: _Values) -> str | None:
    """All blocks where Megatron-DeepSpeed splits a model on devices before fp8.

    Published runs did so without exception, also those that had room.
    """
    is_split = _has_tensor_ranks(values) or values["parallelism"]["pipeline"] > 1
    return "full" if is_split and not _has_fp8(values) else None


def _kernels_of_deepspeed(values: _Values) -> str:
    """Those of Hugging Face's models, or of Megatron-DeepSpeed's, which it splits."""
    return "fused-norm" if _has_tensor_ranks(values) else "huggingface"


def _in_fp16(values: _Values) -> bool | None:
    """Whether DeepSpeed's pipelines compute in fp16, with the optimizer of ZeRO-1."""
    return values["training"]["precision"] == "fp16" or None


def _in_bf16(value: str) -> Callable[[_Values], str | None]:
    """A value that its pipelines have with their optimizer for bf16."""
    return lambda values: None if _in_fp16(values) else value


_UNDER_ENGINE = _profile_with({"h100": "h100-nemo-2025", "b200": "b200-nemo"})
"""Transformer Engine of 2025."""
_TODAY = _profile_with({"h100": "h100-2025"})
"""Products of 2025; torchtitan is left out, as it is measured on H100 of 500 W."""
_SINCE_2024 = _profile_with({"a100": "a100-2024"})
"""Products of 2024, of a library that is no older."""
_IN_TRITON = _profile_with({"a100": "llm-foundry-a100", "h100": "h100-llm-foundry"})
"""The first FlashAttention, under which LLM Foundry was measured."""
_FIRST_ATTENTION = _profile_with({"a100": "a100-2022"})
"""The same: FlashAttention 1.0.5 is a submodule of InternLM."""
_UNDER_DEEPSPEED = _profile_with({"h100": "h100-deepspeed"})
_UNDER_ZERO_3 = _profile_with({"a100": "a100-zero-3"})
"""A host that also runs the hooks of ZeRO-3."""


def _host_of_zero_3(values: _Values) -> str | None:
    """Profile with the host that gathers weights, or that of a split model."""
    return _host_of_splits(values) or _UNDER_ZERO_3(values)


def _host_of_splits(values: _Values) -> str | None:
    """Profile with Megatron-DeepSpeed's host, where a model is split on devices."""
    is_split = _has_tensor_ranks(values) or values["parallelism"]["pipeline"] > 1
    return _UNDER_DEEPSPEED(values) if is_split else None


_MEGATRON: _Row = {
    "cluster.profile": _UNDER_ENGINE,
    "training.framework": "megatron",
    "training.fused_accumulation": True,
    "model.attention": _attention_of_megatron,
    "model.kernels": "engine",
    "model.fused_loss": False,
    "parallelism.overlap_tensor": True,
    "parallelism.overlap_sends": _overlaps_sends,
    "parallelism.scatter_sends": _whole_sends,
}
_MEGATRON_RECIPE: _Row = {
    **_MEGATRON,
    "parallelism.zero": 1,
    "parallelism.overlap_gather": True,
    "synchronization.bucket": 80e6,
}
_NEMO: _Row = {
    "parallelism.sequence": _has_tensor_ranks,
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
    "training.gradient_precision": "fp32",
    "synchronization.bucket": 160e6,
}
_NEMO_PERFORMANCE: _Row = {
    "parallelism.sequence": _has_tensor_ranks,
    "parallelism.async_tensor": _overlaps_products,
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
    "synchronization.bucket": 268e6,
}
_TORCH: _Row = {"training.framework": "torch", "model.kernels": "eager"}
_HOROVOD: _Row = {
    **_TORCH,
    "training.parameter_precision": "fp32",
    "training.gradient_precision": "fp32",
    "synchronization.bucket": 8e6,
}
_DDP: _Row = {
    **_HOROVOD,
    "model.attention": _fused_attention,
    "training.autocast": True,
    "training.gradient_buffers": "fp32",
    "synchronization.bucket": 26.2e6,
}
_FSDP: _Row = {
    **_TORCH,
    "model.attention": _fused_attention,
    "parallelism.zero": 3,
}
_TORCHTITAN: _Row = {
    **_FSDP,
    "cluster.profile": _SINCE_2024,
    "model.kernels": "fused-norm",
    "training.gradient_precision": "fp32",
    "parallelism.sequence": _has_tensor_ranks,
    "parallelism.recompute": "operators",
    "parallelism.recompute_stops": False,
}
_DEEPSPEED: _Row = {
    "cluster.profile": _host_of_splits,
    **_TORCH,
    "model.kernels": _kernels_of_deepspeed,
    "training.gradient_copies": True,
    "synchronization.bucket": parse_quantity("1 GB", "B"),
}
_DEEPSPEED_SUMS: _Row = {
    **_DEEPSPEED,
    "parallelism.recompute": _recompute_of_splits,
    "parallelism.sum_whole": True,
    "synchronization.overlap": False,
}
_ROWS: Mapping[Library, _Row] = {
    "megatron-lm": {
        **_MEGATRON,
        "training.gradient_precision": "fp32",
        "synchronization.overlap": False,
    },
    "megatron-recipe": _MEGATRON_RECIPE,
    "megatron-bridge": {**_NEMO, "model.fused_loss": True},
    "megatron-bridge-performance": {**_NEMO_PERFORMANCE, "model.fused_loss": True},
    "nemo": _NEMO,
    "nemo-performance": _NEMO_PERFORMANCE,
    "ddp": _DDP,
    "horovod": _HOROVOD,
    "fsdp": {**_FSDP, "cluster.profile": _TODAY},
    "torchtitan": _TORCHTITAN,
    "torchtitan-compiled": {
        **_TORCHTITAN,
        "model.kernels": "compiled",
        "model.fused_loss": True,
        "parallelism.recompute": "compiled-operators",
    },
    "torchtitan-2026-08": {
        **_TORCHTITAN,
        "training.cuda_graph": True,
        "model.loss_chunks": 8,
    },
    "hf-ddp": {**_DDP, "model.kernels": "huggingface-autocast"},
    "hf-ddp-5": {
        **_TORCH,
        "model.attention": "flash",
        "training.master_weights": False,
        "training.gradient_buffers": _format_of_compute,
        "model.kernels": "huggingface",
        "synchronization.bucket": 26.2e6,
    },
    "hf-fsdp": {
        **_FSDP,
        "cluster.profile": _TODAY,
        "model.kernels": "huggingface",
        "parallelism.reduce_each": False,
    },
    "llm-foundry": {
        **_FSDP,
        "cluster.profile": _IN_TRITON,
        "model.attention": "flash",
        "model.fused_loss": True,
        "model.loss_metrics": 2,
        "parallelism.recompute": "full",
    },
    "maxtext": {
        **_FSDP,
        "cluster.profile": _UNDER_ENGINE,
        "training.fused_accumulation": True,
        "model.kernels": "xla",
        "parallelism.recompute": "full",
        "parallelism.recompute_stops": True,
    },
    "internevo": {
        **_DEEPSPEED,
        "cluster.profile": _FIRST_ATTENTION,
        "model.attention": "flash",
        "model.kernels": "fused-norm",
        "model.fused_loss": True,
        "model.loss_metrics": 1,
        "parallelism.zero": 1,
        "synchronization.bucket": 1.07e9,
    },
    "nanotron": {
        "training.framework": "megatron",
        "training.gradient_precision": "fp32",
        "training.gradient_buffers": _format_of_compute,
        "model.attention": "flash",
        "model.kernels": "fused-norm",
        "synchronization.bucket": 52.4e6,
    },
    "fms-fsdp": {
        **_FSDP,
        "cluster.profile": _TODAY,
        "model.kernels": "compiled",
        "parallelism.shard": _node,
    },
    "tensorflow": {
        "training.precision": "fp32",
        "training.gradient_precision": "fp32",
        "synchronization.scheme": "parameter-server",
        "synchronization.whole_variables": True,
        "synchronization.pull": "before-use",
    },
    "mxnet": {
        "training.precision": "fp32",
        "training.gradient_precision": "fp32",
        "synchronization.scheme": "parameter-server",
        "synchronization.sum_on": "device",
    },
}
_STAGES: Mapping[int, _Row] = {
    0: {**_DEEPSPEED, "training.gradient_copies": False},
    1: {"parallelism.zero": 1, **_DEEPSPEED_SUMS},
    2: _DEEPSPEED_SUMS,
    3: {
        **_DEEPSPEED,
        "cluster.profile": _host_of_zero_3,
        "training.parameter_precision": _format_of_compute,
        "parallelism.gather": "weight",
    },
}
"""DeepSpeed, by stage of ZeRO; without one it divides states as in the first."""
_AHEAD = 50_000_000
"""Parameters that ZeRO-3 gathers ahead; of larger weights, none."""
_DEEPSPEED_PIPELINE: _Row = {
    "cluster.profile": _host_of_splits,
    "training.framework": "megatron",
    "training.gradient_precision": _in_bf16("fp32"),
    "training.gradient_buffers": _in_bf16("bf16"),
    "training.gradient_copies": _in_fp16,
    "model.kernels": "fused-norm",
    "parallelism.zero": 1,
    "parallelism.sum_whole": True,
    "parallelism.scatter_sends": True,
    "parallelism.recompute": _recompute_of_splits,
    "synchronization.overlap": False,
}
_OF_TRANSFORMERS = ("model.", "parallelism.recompute", "parallelism.sequence")
"""How keys begin that say nothing of other networks, or fault them."""


def library_defaults(sections: Mapping[str, Any]) -> dict[str, Any]:
    """What the plan's library sets, of all that the plan leaves out, by dotted key.

    Args:
        sections: of a plan, by name; before or after these defaults are in them.
    """
    training = sections.get("training")
    if not isinstance(training, TrainingSection) or training.library is None:
        return {}
    values = {
        name: dict(section)
        for name, section in sections.items()
        if isinstance(section, Section)
    }
    return dict(_taken(_row(training.library, sections), sections, values))


def with_library(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Sections with the defaults of the plan's library, still not marked as given."""
    changes: dict[str, dict[str, Any]] = {}
    for key, value in library_defaults(sections).items():
        section, _, name = key.partition(".")
        changes.setdefault(section, {})[name] = value
    filled = {n: _changed(each, changes.get(n)) for n, each in sections.items()}
    training, cluster = filled.get("training"), filled.get("cluster")
    if isinstance(cluster, ClusterSection) and training and training.library:
        filled["cluster"] = cluster.with_usual_adapters()
    return filled


def with_library_named(
    faults: Iterable[Fault], sections: Mapping[str, Any]
) -> Iterator[Fault]:
    """Faults that say so where a value which takes part is the library's."""
    taken = library_defaults(sections)
    for fault in faults:
        keys = [key for key in (fault.key, *fault.involves) if key in taken]
        if not keys:
            yield fault
            continue
        library = sections["training"].library
        values = " and ".join(f"{key} = {toml_value(taken[key])}" for key in keys)
        yield replace(
            fault,
            problem=f'{fault.problem} (library = "{library}" sets {values})',
            involves=(*fault.involves, "training.library"),
        )


def _changed(section: Any, changes: Mapping[str, Any] | None) -> Any:
    if not changes:
        return section
    return section.with_derived(**changes)


def _row(library: Library, sections: Mapping[str, Any]) -> _Row:
    """Defaults of a library, those of DeepSpeed by the plan's pipeline and stage."""
    if library != "deepspeed":
        return _ROWS[library]
    mesh = sections.get("parallelism")
    if not isinstance(mesh, ParallelismSection):
        return _STAGES[1]
    if mesh.pipeline > 1:
        return _DEEPSPEED_PIPELINE
    row = _STAGES[mesh.zero if "zero" in mesh.model_fields_set else _usual(sections)]
    if row is _STAGES[3] and _last_weight(sections.get("model")) > _AHEAD:
        return {**row, "parallelism.prefetch": 0}
    return row


def _usual(sections: Mapping[str, Any]) -> int:
    """Stage of ZeRO; none beside 1-bit Adam, whose sums are of whole gradients."""
    synchronization = sections.get("synchronization")
    return 0 if getattr(synchronization, "compression", None) == "one-bit" else 1


def _last_weight(model: object) -> float:
    """Parameters of a block's last matrix, which no library joins with another.

    0 where nothing is known of the model.
    """
    if not isinstance(model, ModelSection) or not _has_attention(model):
        return 0
    weights = [each.parameters for each in build_model(model).layers[1].operators]
    width = max(weights) / 16  # less have only vectors, such as norms
    return next(weight for weight in reversed(weights) if weight > width)


def _taken(
    row: _Row, sections: Mapping[str, Any], values: dict[str, dict[str, Any]]
) -> Iterator[tuple[str, Any]]:
    """Entries of a row that fill a gap; `values` get them too."""
    is_transformer = _has_attention(sections.get("model"))
    for key, default in row.items():
        section, _, name = key.partition(".")
        is_given = section in values and name in sections[section].model_fields_set
        if section not in values or is_given or not _says_something(key, values):
            continue
        if key.startswith(_OF_TRANSFORMERS) and not is_transformer:
            continue
        value = _value(default, values)
        if key == "model.kernels" and _joins_kernels(values):
            value = "compiled"
        if value is not None:
            values[section][name] = value
            yield key, value


def _value(default: Any, values: _Values) -> Any:
    """Value of a row's entry; None if it rests on a section that has faults."""
    try:
        return default(values) if callable(default) else default
    except KeyError:
        return None


def _says_something(key: str, values: _Values) -> bool:
    """Whether a key has an effect beside the values of others."""
    section, _, name = key.partition(".")
    if section == "parallelism":
        return has_effect(name, values[section]["zero"])
    if section == "synchronization":
        schemes = schemes_with(name)
        return schemes is None or values[section]["scheme"] in schemes
    return True


def _has_attention(model: object) -> bool:
    """Whether a plan trains a transformer, as far as it says what it trains."""
    if not isinstance(model, ModelSection):
        return False
    try:
        return build_model(model).attention != "none"
    except (AssertionError, ValueError):  # which the rules refuse
        return False
