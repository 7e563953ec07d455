"""Identify the tool that runs a fine-tuning job."""

from __future__ import annotations

import re
from collections.abc import Collection

from rehearsal.simulator.interop.importing.finetuning.rlhf_libraries import find_rlhf_tool
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.planning.libraries.tool_record import Tool
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT
from rehearsal.simulator.planning.libraries.tools.torchtune import TORCHTUNE
from rehearsal.simulator.planning.libraries.tools.trl import TRL

_SWIFT_NAMES = {
    *SWIFT.option_names.accepted("model.name"),
    SWIFT.option_names["training.attention_kernel"],
    *("dataset", "torch_dtype", "model_type"),
}
_LLAMA_FACTORY_METHOD = LLAMA_FACTORY.option_names["method"]
_LLAMA_FACTORY_NAMES = {
    *(
        LLAMA_FACTORY.option_names[f"model.{name}"]
        for name in ("sequence_length", "adapter_matrices", "quantization")
    ),
    *(_LLAMA_FACTORY_METHOD, "stage", "template", "plot_loss", "dataset_dir"),
}
_AXOLOTL_NAMES = {
    AXOLOTL.option_names["model.sequence_length"],
    AXOLOTL.option_names["method"],
    "datasets",
}
_TRL_SCRIPT = re.compile(r"\btrl[./]scripts[./]")


def detect_tool(setting_names: Collection[str], launch: LaunchCommand | None) -> Tool | None:
    """Identify a job's tool by its settings and command; None for a custom Trainer script."""
    names = set(setting_names)
    launchers, words = (launch.launchers, launch.words) if launch else (set(), ())
    if "model._component_" in names:
        return TORCHTUNE
    # Custom scripts borrow single names, so it takes a launcher or several names.
    has_swift_method = names.intersection(SWIFT.option_names.accepted("method"))
    if "swift" in launchers or (has_swift_method and len(names & _SWIFT_NAMES) > 1):
        return SWIFT
    has_stage = "stage" in names and names & {"template", _LLAMA_FACTORY_METHOD}
    if (
        launchers & {"llamafactory-cli", "lmf"}
        or has_stage
        or len(names & _LLAMA_FACTORY_NAMES) > 2
    ):
        return LLAMA_FACTORY
    if AXOLOTL.option_names["model.name"] in names and names & _AXOLOTL_NAMES:
        return AXOLOTL
    if "trl" in launchers or any(map(_TRL_SCRIPT.search, words)):
        return TRL
    return find_rlhf_tool(words)
