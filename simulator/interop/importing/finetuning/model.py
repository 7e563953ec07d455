"""Import a fine-tuning job's model: checkpoint, sequence length, LoRA and kernels."""

from __future__ import annotations

import re
from collections.abc import Mapping

from rehearsal.models import catalogue
from rehearsal.models.built_in.hf_model_ids import (
    add_legacy_owner,
    catalogue_name,
    guess_catalogue_name,
)
from rehearsal.models.huggingface.hub import fetch_config
from rehearsal.simulator.interop.importing.finetuning.adapters import guess_quantization, read_lora
from rehearsal.simulator.interop.importing.finetuning.kernels import read_kernels
from rehearsal.simulator.interop.importing.finetuning.printed_model import (
    guess_lora_from_count,
    read_printed_model,
)
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    LENGTH_OPTIONS,
    MODEL_NAME_OPTIONS,
)
from rehearsal.simulator.interop.importing.finetuning.vision import read_vision
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.packing import read_packing
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate, strip_unknown
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import match_first
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults, Tool
from rehearsal.simulator.planning.libraries.tools.trl import TRL_OPTIONS
from rehearsal.simulator.planning.text.file_reader import file_error

_REPOSITORY = re.compile(r"\w[\w.-]*/[\w.-]+")
_LOCAL_FOLDER_PREFIX = re.compile(r"(models?|checkpoints?|ckpts?|outputs?|saves?|data|path)/")

_DIFFUSION_NAME = re.compile(
    r"flux[._-]?[12]|stable.diffusion|sdxl|dreambooth|controlnet|text_to_image|diffusers|pixart"
    r"|wan2\.\d|cogvideo|hunyuan.?video|qwen.image|ltx.video"
)
_DIFFUSION_OPTIONS = {"instance_prompt", "noise_offset", "snr_gamma", "weighting_scheme"}


def refuse_diffusion(
    values: Mapping[str, object], launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Raise `PlanError` if a job trains a diffusion model that the user has not described."""
    names = [str(values.get(option, "")) for option in MODEL_NAME_OPTIONS]
    if launch:
        names += launch.options.programs
    text = " ".join(names).lower()
    if not builder.has_user_model and (
        _DIFFUSION_NAME.search(text)
        or values.keys() & _DIFFUSION_OPTIONS
        or values.keys() >= {"pretrained_model_name_or_path", "resolution"}
    ):
        hint = "record its denoiser with `simulate capture`, and name that file in a plan"
        raise file_error(builder.source, "trains a diffusion model, which is not imported", hint)


def read_model(
    settings: TrackedSettings,
    defaults: FinetuningDefaults,
    files: JobFiles,
    builder: PlanBuilder,
    tool: Tool | None = None,
) -> None:
    """Fill in the plan's `[model]` section from the settings of a fine-tuning job."""
    _read_checkpoint(settings, files, builder)
    is_builtin = catalogue.is_builtin_model(str(builder.values.get("model.name")))
    has_no_tokens = (is_builtin or builder.has_user_architecture) and builder.build_shape() is None
    # An RL plan derives its length.
    if "rollout.max_response_length" not in builder.values and not has_no_tokens:
        _read_sequence_length(settings, tool, builder)
    guess_lora_from_count(settings, files.printed, builder)
    read_lora(settings, defaults, builder)
    guess_quantization(settings, builder)
    read_kernels(settings, builder)
    read_vision(settings, defaults, builder)


def _read_checkpoint(settings: TrackedSettings, files: JobFiles, builder: PlanBuilder) -> None:
    raw_name = settings.get_raw(*MODEL_NAME_OPTIONS)
    if builder.has_user_architecture:
        return
    name = str(raw_name or "").strip("'\"").rstrip("/")
    folder = files.find(name)
    has_folder = folder is not None and (folder / "config.json").is_file()
    if not has_folder and read_printed_model(files.printed.model_config, name, builder):
        return
    if raw_name is None:
        if files.get("fine-tuning") or files.get("script") or files.printed.settings:
            builder.report_unknown_model("the job names no model")
        else:
            builder.guess("model.name", "gpt2-medium", "the file names no model")
        return
    if folder and has_folder:
        builder.set("model.file", str(folder.absolute()))
    elif catalogue.is_builtin_model(name):
        builder.set("model.name", name)
    elif builtin_name := catalogue_name(name):
        builder.set("model.name", name, f"{builtin_name} in the catalogue")
    else:
        _read_hub_model(add_legacy_owner(name), builder)


def _read_hub_model(name: str, builder: PlanBuilder) -> None:
    """Set the model to a Hugging Face Hub repository, or a built-in one of a similar name."""
    is_repository = _REPOSITORY.fullmatch(name) and not _LOCAL_FOLDER_PREFIX.match(name)
    similar_name = guess_catalogue_name(strip_unknown(name))
    if is_repository and (not similar_name or can_fetch_config(name)):
        builder.set("model.name", name)  # validation explains a failed download
    elif similar_name:
        remark = f"from the name {abbreviate(name)}, whose config.json was not found"
        builder.guess("model.name", similar_name, remark)
    else:
        problem = f"{abbreviate(name)} is not a known model or a checkpoint folder"
        builder.report_unknown_model(problem)


def can_fetch_config(repository: str) -> bool:
    """Return whether the config.json of a Hugging Face repository is available."""
    try:
        fetch_config(repository)
    except ValueError:
        return False
    return True


def _read_sequence_length(
    settings: TrackedSettings, tool: Tool | None, builder: PlanBuilder
) -> None:
    length = settings.get_int(*LENGTH_OPTIONS)
    model_name = str(builder.values.get("model.name")).lower()
    source_length = settings.get_int("max_source_length", "source_max_len")
    target_length = settings.get_int("max_target_length", "target_max_len")
    if not length:
        target_length = target_length or settings.get_int(
            TRL_OPTIONS["rollout.max_response_length"]
        )
        if target_length:
            source_length = source_length or settings.get_int(TRL_OPTIONS["prompt_limit"])
    if re.search(r"t5|bart|pegasus", model_name):
        length = source_length or length
        builder.set("model.decoder_length", target_length)
    elif source_length and not length:
        length = source_length + (target_length or 0)
    builder.set("model.sequence_length", length)
    if tool:
        remark = "the default of the tool's recent versions"
        builder.guess("model.sequence_length", tool.get_default("model.sequence_length"), remark)
    default_length = match_first({"bert|t5|bart": 512, "gpt2": 1024}, model_name) or 2048
    builder.guess("model.sequence_length", default_length, "the job sets no maximum length")
    read_packing(settings, builder)
