"""List the software that an exported training program needs.

A release is recognized by what the program uses of it, because checkouts and nightly builds have no
reliable version. Sources: Transformers 5.27, DeepSpeed 0.20.3, torchtitan 0.2.2 and 0.4.0, and
Megatron-Core 0.21.0.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import TypedDict

from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.torchtitan_recipe import recipe_settings
from rehearsal.simulator.interop.exporting.transformers_script import script_settings
from rehearsal.simulator.planning.model_setup.model_builder import materializes_attention_scores
from rehearsal.simulator.planning.precision.low_precision import LOW_PRECISION_FORMATS

RECENT_TRANSFORMERS = "5.27"
"""A release with the TP plans and the choice of expert kernels that exported scripts use."""


class Requirement(TypedDict):
    """One thing that must be installed.

    Fields:
        remedy: How to get it.
        any_of: Conditions, of which one must hold: `module NAME [TEXT IN ITS SOURCE]`,
            `release PACKAGE [MINIMUM]`, `series PACKAGE PREFIX` (if it has a version at all),
            `program NAME...`, `file PATH` or `python PYPROJECT`.
    """

    name: str
    remedy: str
    any_of: list[str]


def _require(name: str, remedy: str, *any_of: str) -> Requirement:
    return Requirement(name=name, remedy=remedy, any_of=list(any_of))


def _require_package(name: str, module: str = "") -> Requirement:
    return _require(name, f"pip install -U {name}", f"module {module or name.replace('-', '_')}")


def _require_release(package: str, release: str, module: str, text: str) -> Requirement:
    """Require a release, or any other build that has `text` in the source of `module`."""
    conditions = f"module {package}.{module} {text}", f"release {package} {release}"
    return _require(f"{package} {release}", f"pip install '{package}>={release}'", *conditions)


def _unless(requirement: Requirement, *conditions: str) -> Requirement:
    return requirement | {"any_of": [*requirement["any_of"], *conditions]}


_C_COMPILER = _require("a C compiler", "install gcc, or set CC", "program $CC gcc clang")
_CXX_COMPILER = _require("a C++ compiler", "install g++, or set CXX", "program $CXX g++ c++")
_GPU_COMPILER = _require(
    "nvcc or hipcc",
    "install the CUDA toolkit of torch's version, or set CUDA_HOME",
    "program nvcc $CUDA_HOME/bin/nvcc $CUDA_PATH/bin/nvcc /usr/local/cuda/bin/nvcc",
    "program hipcc $ROCM_HOME/bin/hipcc $ROCM_PATH/bin/hipcc /opt/rocm/bin/hipcc",
)
_NINJA = _require("ninja", "pip install ninja", "program ninja")
_BUILD_TOOLS = (_CXX_COMPILER, _GPU_COMPILER, _NINJA)
_FLASH_2 = _require(
    "FlashAttention 2", "pip install --no-build-isolation flash-attn", "module flash_attn"
)
_FLASH_3 = _require(
    "FlashAttention 3",
    "pip install flash-attn-3 from PyTorch's index for your CUDA version",
    "module flash_attn_interface",
    "release flash-attn-3",
)
_FLASH_4 = _require(
    "FlashAttention 4",
    "pip install --pre flash-attn-4",
    "module flash_attn.cute.interface",
    "release flash-attn-4",
)
_TORCHAO_MODULES = {
    "mxfp8": "torchao.prototype.mx_formats.kernels triton_to_mxfp8_32x32",
    "nvfp4": "torchao.prototype.moe_training.nvfp4_training.nvfp4_grouped_mm",
}
"""What torchtitan 0.4 imports for each precision, and torchao 0.18 lacks."""


def list_requirements(export: ExportJob) -> list[Requirement]:
    """Return what the programs of a plan's one-rank job need, besides Rehearsal and torch."""
    if export.target == "module":
        return []
    iter_requirements = {
        "megatron-lm": _iter_megatron,
        "torchtitan": _iter_torchtitan,
        "torchtitan-0.4": _iter_torchtitan_recipe,
    }.get(export.target, _iter_transformers)
    # Reading a program's settings adds notes to its job.
    scratch = replace(export, issues=[], notes=[], assumed_values={})
    requirements = list(iter_requirements(scratch))
    requirements += [
        _require(package.name, package.remedy, f"module {package.module}")
        for package in export.kernel_packages
    ]
    if export.runs_kernels:
        return requirements
    build_tools = [tool["name"] for tool in _BUILD_TOOLS]
    return [requirement for requirement in requirements if requirement["name"] not in build_tools]


def _iter_kernel_compilers(export: ExportJob) -> Iterator[Requirement]:
    """Yield what `torch.compile` and Triton's kernels need."""
    if export.plan.built_cluster.device.is_cpu:
        yield _CXX_COMPILER
    else:
        yield from (_require_package("triton"), _C_COMPILER)


def _iter_transformers(export: ExportJob) -> Iterator[Requirement]:
    # The script's own settings tell which features, and so which packages, it uses.
    job = script_settings(export)
    options = job.get("model_options", {})
    yield _require_package("transformers")
    yield _require_package("accelerate", "accelerate.parallelism_config")
    # Only recent releases can select the experts' kernel and apply the script's TP plan.
    require_recent = partial(_require_release, "transformers", RECENT_TRANSFORMERS)
    if options.get("experts_implementation"):
        yield require_recent("modeling_utils", "experts_implementation")
    if job["mesh"].get("tp_size", 1) > 1:
        yield require_recent("distributed.mixin", "prepare_distribute_model")

    packages = {
        "lora": "peft",
        "quantization": "bitsandbytes",
        "liger": "liger-kernel",
        "trl": "trl",
    }
    yield from (_require_package(name) for key, name in packages.items() if job.get(key))
    if optimizer := job["optimizer"].get("class"):
        yield _require_package(optimizer.partition(".")[0])
    attention = options.get("attn_implementation")
    if flash := {"flash_attention_2": _FLASH_2, "flash_attention_3": _FLASH_3}.get(attention):
        yield _unless(flash, "module kernels")  # with which Transformers downloads a build
    if job.get("compile") or job.get("liger") or attention == "flex_attention":
        yield from _iter_kernel_compilers(export)
    if job["deepspeed"]:
        yield from _iter_deepspeed(export)


def _iter_deepspeed(export: ExportJob) -> Iterator[Requirement]:
    yield _require_package("deepspeed")
    training = export.plan.training
    if training.optimizer != "adam" or export.plan.built_cluster.device.is_cpu:
        return
    # It compiles its Adam at the first use, unless that was done at its installation.
    tools = [_NINJA, _CXX_COMPILER]
    if not training.has_cpu_optimizer:
        tools.append(_GPU_COMPILER)
    extension = "cpu_adam_op" if training.has_cpu_optimizer else "fused_adam_op"
    yield from (_unless(tool, f"module deepspeed.ops.adam.{extension}") for tool in tools)


def _pin_torchtitan(series: str, release: str, *modules: str) -> Iterator[Requirement]:
    """Require one series of releases. Only its modules can tell whether a checkout is of it."""
    conditions = [f"series torchtitan {series}", *(f"module torchtitan.{m}" for m in modules)]
    for condition in conditions:
        yield _require(f"torchtitan {series}", f"pip install torchtitan=={release}", condition)


def _iter_torchtitan(export: ExportJob) -> Iterator[Requirement]:
    yield from _pin_torchtitan("0.2.2", "0.2.2", "protocols.train_spec")
    if export.plan.training.precision in LOW_PRECISION_FORMATS:
        yield _require_package("torchao")
    if export.plan.traits.compiles_blocks:
        yield from _iter_kernel_compilers(export)


def _iter_torchtitan_recipe(export: ExportJob) -> Iterator[Requirement]:
    job = recipe_settings(export)
    yield from _pin_torchtitan(
        "0.4",
        "0.4.0",
        "distributed.activation_remat",
        "models.deepseek_v3.mtp get_mtp_token_counts",
    )
    yield _require_release(
        "torch", "2.15", "distributed.pipelining", "analyze_pipeline_activation_liveness"
    )
    # Its variable-length attention selects these, and has no fallback.
    architectures = {device.architecture for device in export.devices}
    for architecture, flash in {"hopper": _FLASH_3, "blackwell": _FLASH_4}.items():
        if architecture in architectures and job["attn_backend"] == "varlen":
            yield flash
    if job["converters"]:
        module = _TORCHAO_MODULES[export.plan.training.precision]
        yield _require("torchao", "install its nightly build", f"module {module}")
    if job["compile"] or job["attn_backend"] == "flex":
        yield from _iter_kernel_compilers(export)


def _iter_megatron(export: ExportJob) -> Iterator[Requirement]:
    training = export.plan.training
    yield _require(
        "pretrain_gpt.py",
        "run the job in a checkout of https://github.com/NVIDIA/Megatron-LM",
        "file pretrain_gpt.py",
    )
    yield _require(
        "the Python that this checkout's pyproject.toml requires",
        "set PYTHON to it (3.12 or later for Megatron-Core 0.21)",
        "python pyproject.toml",
    )
    yield _require(
        "Transformer Engine",
        "pip install --no-build-isolation 'transformer-engine[pytorch]'",
        "module transformer_engine.pytorch",
    )
    if training.fused_accumulation:  # the LM head is no layer of Transformer Engine
        yield _require(
            "Apex",
            "build https://github.com/NVIDIA/apex with its CUDA extensions, or export with"
            " --set training.fused_accumulation=false",
            "module fused_weight_gradient_mlp_cuda",
        )
    flash = {"flash-2": _FLASH_2, "flash-3": _FLASH_3}.get(training.attention_kernel or "")
    if flash and not materializes_attention_scores(export.model):
        # The script names no version, so any of them runs.
        yield _unless(flash, *_FLASH_2["any_of"], *_FLASH_3["any_of"], *_FLASH_4["any_of"])
    if training.optimizer == "muon":
        yield _require_package("emerging-optimizers")
    yield from _iter_kernel_compilers(export)  # for its fused activations
    # Every start runs the Makefile of its dataset helpers, also for mock data.
    yield _require("make", "install make", "program make")
    headers = _require("python3-config", "install python3-dev", "program python3-config")
    for tool in (_CXX_COMPILER, headers, _require_package("pybind11")):
        yield _unless(tool, "module megatron.core.datasets.helpers_cpp")
