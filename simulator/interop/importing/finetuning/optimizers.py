"""Import a fine-tuning job's optimizer, with the rank and the layer-wise updates of some.

Source: transformers 5.27, `trainer_optimizer.py`; hiyouga/LLaMA-Factory @ff6d4d12,
`train/trainer_utils.py`; modelscope/ms-swift @3602360a, `swift/trainers/arguments.py`.
"""

from __future__ import annotations

import re

from rehearsal.simulator.interop.importing.optimizer_names import find_optimizer, set_optimizer
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_OPTIMIZER, Question
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.planning.libraries.families.huggingface import TRAINER_OPTIONS

_KEY = "training.optimizer"
_NAME_OPTIONS = (TRAINER_OPTIONS[_KEY], "optimizer")
_SWITCHES = {
    "use_galore": "galore",
    "use_apollo": "apollo",
    "use_adam_mini": "adam_mini",
    "use_8bit_adam": "8bit",
    "adafactor": "adafactor",
}
"""The switches that replace or wrap the named optimizer, each with what it adds to that name."""
_WHOLE_LAYERS = (r"all|\[0_9\]|layers", r"att(n|ention).*mlp|mlp.*att(n|ention)")
_LINEAR_MODULES = ("q_", "k_", "v_", "o_", "gate_", "up_", "down_")
_ASK_TARGETS = Question(
    _KEY,
    "a plan projects the gradients of all linear modules in the transformer layers",
    "with galore or apollo for all of them, or adam for none",
)


def read_optimizer(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Set the optimizer, and how and where it runs."""
    builder.set("training.optimizer_in_backward", settings.get_bool("optimizer_in_bwd") or None)
    switches = [switch for switch in _SWITCHES if settings.get_bool(switch)]
    name = " ".join([*map(_SWITCHES.__getitem__, switches), settings.get_text(*_NAME_OPTIONS)])
    if not (name := name.strip()):
        return
    setting = settings.describe(*switches or _NAME_OPTIONS)
    set_optimizer(name, setting, builder)
    optimizer = builder.values.get(_KEY)
    has_lora = "model.lora_rank" in builder.values
    if optimizer == "adam-fp32" and has_lora:  # PEFT's adapters are in fp32 already
        builder.set(_KEY, "adam")
    if optimizer == "sgd" and _has_momentum(settings):
        builder.set(_KEY, "momentum")
    if "anyprecision" in name:
        _read_moment_dtypes(settings, setting, builder)
    if method := re.search("galore|apollo", str(optimizer)):
        _read_projection(method[0], settings, builder)
    if re.search("layerwise|lomo", name) and optimizer == find_optimizer(name):
        builder.set_from("training.optimizer_in_backward", True, setting)
    if name.startswith("torch.optim.adam") and not settings.get_bool("optimizer.fused"):
        builder.set("training.foreach", True)
    if "cpuoffload" in name:
        builder.set("training.offload", True)
    if "paged" in name and not has_lora:
        builder.paged_setting = settings.describe(*_NAME_OPTIONS)


def _has_momentum(settings: TrackedSettings) -> bool:
    in_arguments = re.search(r"momentum=[\d.]*[1-9]", settings.get_text("optim_args"))
    return bool(in_arguments or settings.get_float("optimizer.momentum", "momentum"))


def _read_moment_dtypes(settings: TrackedSettings, setting: str, builder: PlanBuilder) -> None:
    arguments = settings.get_text("optim_args")
    moments = re.findall(r"(?:momentum|variance)_dtype=(\w+)", arguments)
    if "kahan_summation=true" in arguments or moments.count("bfloat16") == 1:
        builder.ask(setting, ASK_OPTIMIZER)
    builder.set(_KEY, "adam-bf16" if moments == ["bfloat16"] * 2 else "adam-fp32")


def _read_projection(method: str, settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Read the rank, targets and layer-wise updates of `method`, which is GaLore or APOLLO."""
    arguments = settings.get_text("optim_args")
    in_arguments = re.search(r"\brank\W+(\d+)", arguments)
    rank = settings.get_int(f"{method}_rank") or (in_arguments and parse_int(in_arguments[1]))
    builder.set("training.projection_rank", rank or None)
    if settings.get_bool(f"{method}_layerwise"):
        setting = settings.describe(f"{method}_layerwise")
        builder.set_from("training.optimizer_in_backward", True, setting)
    options = (f"{method}_target", f"{method}_target_modules", "optim_target_modules")
    targets = settings.get_text(*options).replace("-", "_")
    is_whole = any(re.search(pattern, targets) for pattern in _WHOLE_LAYERS)
    if targets and not is_whole and not all(name in targets for name in _LINEAR_MODULES):
        builder.ask(settings.describe(*options), _ASK_TARGETS)
    for switch in ("galore_with_embedding", "galore_quantization"):
        if settings.get_bool(switch):
            builder.ask(settings.describe(switch), ASK_OPTIMIZER)
    if re.search(r"proj_type\W+(?!std)\w", arguments):
        builder.ask(f"optim_args = {abbreviate(arguments)}", ASK_OPTIMIZER)
