"""Import the Python recipe that torchtitan's `--module` and `--config` select.

Source: pytorch/torchtitan @b5bcd76c, `config/`, `trainer.py` and `components/`; @9810191b for the
first recipes, which still have the options of the TOML files.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.torchtitan.recipe_source import (
    CALLEE,
    find_module,
    parse_recipe,
)
from rehearsal.simulator.interop.importing.torchtitan.settings import TorchtitanSettings
from rehearsal.simulator.interop.importing.value_parsing import match_first
from rehearsal.simulator.planning.libraries.families.torchtitan import TORCHTITAN_OPTIONS
from rehearsal.simulator.planning.text.file_reader import file_error

_LOG_HINT = "import the log of a run with debug.print_config"
_MODULE_PATTERNS = (
    *("torchtitan.models.{}.config_registry", "torchtitan.experiments.{}.config_registry"),
    *("{}.config_registry", "{}"),
)
_TOML_KEYS = {
    "model_spec.0": "model.flavor",
    "model_spec.flavor": "model.flavor",
    "model_spec.moe_comm_backend": TORCHTITAN_OPTIONS["parallelism.expert_neighbours"],
    "model_converters.converters": "model_spec.converters",
    "compile.enable_async_tensor_parallel": TORCHTITAN_OPTIONS["parallelism.async_tensor"],
}
_CHECKPOINTING_MODES = {"Selective|ActivationCheckpointConfig": "selective", "FullAC": "full"}
_ATTENTION_KERNELS = {
    "flex": "triton",
    "flex_flash": "flash-3",
    "varlen": "flash-3",
    "sdpa": "sdpa",
}
_QUANTIZER = re.compile(r"(Float8|MXFP8|NVFP4)(Linear|Grouped\w+)Converter\.Config$")
_ALL_BLOCK_MODULES = {"", "layers", "experts", "attention feed_forward shared_experts"}
_LORA_MODULES = {
    "wqkv": "qkv",
    "wq": "q_proj",
    "wk": "k_proj",
    "wv": "v_proj",
    "wo": "o_proj",
    "w1": "gate_proj",
    "w2": "down_proj",
    "w3": "up_proj",
}


def selects_recipe(launch: LaunchCommand) -> bool:
    """Return whether a command starts torchtitan with a Python recipe."""
    return "torchtitan.train" in launch.options.programs and launch.options.mentions("config")


def load_recipe(launch: LaunchCommand, script: Path) -> dict[str, Any]:
    """Return the config of a command's recipe.

    Raises:
        PlanError: If the recipe is not found, or its model cannot be told without running it.
    """
    module = launch.options.get_raw("module") or launch.options.programs[-1]
    name = launch.options.get_raw("config")
    roots = [*script.absolute().parents, Path.cwd()]
    paths = (find_module(pattern.format(module), roots) for pattern in _MODULE_PATTERNS)
    if (path := next(filter(None, paths), None)) is None:
        problem = f"names the module {abbreviate(module)}, which was not found"
        raise file_error(script, problem, f"import it from torchtitan's folder, or {_LOG_HINT}")
    match config := parse_recipe(path, name, roots):
        case {"model_spec": dict(spec)} if str(spec.get(CALLEE)).endswith(".model_registry"):
            config["model"] = {"name": spec[CALLEE].split(".")[-2]}
        case _:
            problem = f"has no `model_spec = model_registry(…)` that can be read in {name}"
            raise file_error(path, problem, _LOG_HINT)
    if config.get("activation_checkpoint", {}) is None:
        config["activation_checkpoint"] = {"mode": "none"}
    match config.get("parallelism"):
        case {"context_parallel_load_balancer": None} as section:
            section["context_parallel_load_balancer"] = "none"
    for mode in re.findall(r"activation[-_]checkpoint:(\S+)", " ".join(launch.words)):
        config["activation_checkpoint"] = {"mode": mode}
    return dict(config)


def read_recipe(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    """Set the plan keys that only recipes have, and give the other settings their TOML keys."""
    values = settings.values
    for key in _TOML_KEYS.keys() & values.keys():
        values[_TOML_KEYS[key]] = values.pop(key)
    default_backend = ""
    if settings.counts_tokens:
        builder.set("training.library", "torchtitan-2026-08")
        default_backend = "varlen" if values["model.name"] == "gpt_oss" else "flex"
    backend = settings.get_by_path("model_spec.attn_backend", default_backend)
    builder.set("training.attention_kernel", _ATTENTION_KERNELS.get(backend))
    if policy := settings.get_by_path(f"activation_checkpoint.{CALLEE}", ""):
        mode = match_first(_CHECKPOINTING_MODES, policy) or policy
        values.setdefault(TORCHTITAN_OPTIONS["parallelism.recompute"], mode)
    values.setdefault(TORCHTITAN_OPTIONS["parallelism.layers"], "op")
    is_chunked = "Chunked" in settings.get_by_path(f"loss.{CALLEE}", "")
    builder.set(
        "model.loss_chunks", settings.get_by_path("loss.num_chunks", 8 if is_chunked else 1)
    )
    builder.set("model.mtp_layers", settings.get_by_path("model_spec.num_mtp_layers", 0) or None)
    for group in settings.expand_list("optimizer.param_groups"):
        if "Adam" not in (name := settings.get_by_path(f"{group}.optimizer_name", "AdamW")):
            values["optimizer.name"] = name
    for converter in settings.expand_list("model_spec.converters"):
        _read_converter(converter, settings, builder)


def _read_converter(key: str, settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    name = settings.get_by_path(f"{key}.{CALLEE}", "")
    if name.endswith("LoRAConverter.Config"):
        builder.set("model.lora_rank", settings.get_by_path(f"{key}.rank", 8))
        modules = map(str, settings.get_by_path(f"{key}.target_modules", []))
        targets = [_LORA_MODULES.get(module, module) for module in modules]
        builder.set("model.lora_targets", targets or "all")
    elif match := _QUANTIZER.search(name):
        kind = "linear" if match[2] == "Linear" else "grouped_mm"
        option = TORCHTITAN_OPTIONS["converters"]
        settings.values[option] = [*settings.get_by_path(option, []), f"{kind}.{match[1].lower()}"]
        modules = map(str, settings.get_by_path(f"{key}.fqns", []))
        if (names := " ".join(sorted(modules))) not in _ALL_BLOCK_MODULES:
            builder.warn(f"fqns = {abbreviate(names)}", "all layers are modelled as quantized")
        if match.groups() == ("Float8", "Linear") and settings.counts_tokens:
            settings.values.setdefault(f"{key}.recipe_name", "rowwise")
    elif name:
        builder.warn(abbreviate(name), "this converter is not modelled")
