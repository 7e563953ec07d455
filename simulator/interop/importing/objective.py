"""Import a fine-tuning job's objective: DPO and related methods, and distillation.

Source: TRL 1.20 (`DPOConfig`, `experimental/`). From memory: Axolotl's `rl`, LLaMA-Factory's
`stage` and `pref_loss`, ms-swift's `rlhf_type`, torchtune's recipes and OpenRLHF's options.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from rehearsal.models import catalogue
from rehearsal.models.built_in.hf_model_ids import (
    catalogue_name,
    guess_catalogue_name,
    is_repository_id,
)
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.importing.finetuning.model import can_fetch_config
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import REASON_CONVERGENCE, PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults
from rehearsal.simulator.planning.libraries.tools.trl import TRL, TRL_OPTIONS

_OBJECTIVE = "training.objective"
_REFERENCE = "training.reference_model"
_METHOD_OPTIONS = ("stage", "rl", "rlhf_type")
_CUSTOM_METHOD_OPTION = re.compile(
    r"(train(ing)?_)?(alg|algo|algorithm|method|objective)(_name|_type)?"
    r"|train(ing)?_(stage|type|mode)"
)
_SUPERVISED = {"sft", "pt", "false", "none"}
_WITH_REFERENCE = {"dpo", "ipo", "mpo"}
_REFERENCE_FREE = {"orpo", "simpo", "cpo"}
_REWARD_MODELS = {"rm", "reward"}
_DISTILLATION = {"gkd", "kd", "distill", "distillation"}
_METHOD_PATTERN = re.compile(
    r"(?<![a-z])(online[_-]?dpo|grpo|gspo|dapo|rloo|ppo|xpo|nash|sdpo|sdft|tpo|kto|bco|orpo|simpo"
    r"|cpo|dpo|ipo|mpo|reward|rm|gkd|kd|distillation|distill)(?:trainer|train)?(?![a-z])"
)
_TEACHER_OPTIONS = (
    *("teacher_model_name_or_path", "teacher_model", "teacher_model_path", "teacher_name_or_path"),
)
_REFERENCE_OPTIONS = ("ref_model_name_or_path", "ref_model", "ref_pretrain")
_PRECOMPUTE_OPTION = TRAINER_OPTIONS["training.reference_model=precomputed"]
_BETA_OPTIONS = ("beta", "pref_beta", "rl_beta", "dpo_beta")
_LOSS_OPTIONS = ("pref_loss", "loss_type", "dpo_loss_type")
_CONVERGENCE_OPTIONS = (
    *_BETA_OPTIONS,
    *("simpo_gamma", "orpo_alpha", "cpo_alpha", "rpo_alpha", "ld_alpha", "loss_weights"),
    *("dpo_label_smoothing", "temperature", "kd_temperature", "kd_alpha", "kd_ce_alpha"),
    *("kd_ratio", "truncation_mode", "max_prompt_length", "max_prompt_len", "loss.beta"),
    *("loss.label_smoothing", "kd_loss._component_", "sft_alpha", "center_rewards_coefficient"),
)


class TrainingMethod(NamedTuple):
    """A post-training method such as `dpo` or `grpo`, and the option or program that selects it.

    Fields:
        is_guess: Whether the evidence is an option that other methods have too, or a custom one.
    """

    name: str
    evidence: str
    is_guess: bool = False


def detect_method(
    settings: TrackedSettings, launch: LaunchCommand | None, source: str
) -> TrainingMethod | None:
    """Return a job's post-training method, or None if it is supervised.

    `source` is the imported file's name.
    """
    name = settings.get_text(*_METHOD_OPTIONS)
    if name in _SUPERVISED:
        return None
    if _METHOD_PATTERN.search(name) or settings.get_text("rl", "rlhf_type"):
        return TrainingMethod(name, settings.describe(*_METHOD_OPTIONS))
    return next(_iter_implied_methods(settings, launch, source), None)


def _iter_implied_methods(
    settings: TrackedSettings, launch: LaunchCommand | None, source: str
) -> Iterator[TrainingMethod]:
    """Yield the methods that a job's program and options imply, the most certain first."""
    values = settings.values
    is_named_sft = False
    words = [*launch.options.programs, *launch.words[:3]] if launch else []
    for word in (word.rpartition("/")[2] for word in words if not word.startswith("-")):
        if match := _METHOD_PATTERN.search(word.lower()):
            yield TrainingMethod(match[1], word)
        elif re.search("(?<![a-z])sft(?![a-z])", word.lower()):
            is_named_sft = True
        elif word == "rlhf":  # ms-swift's default
            yield TrainingMethod("dpo", word)
    for name, options in (
        ("grpo", (TRL_OPTIONS["rollout.samples_per_prompt"], "reward_funcs")),
        ("distillation", (*_TEACHER_OPTIONS, "kd_trainer", "kd_loss._component_")),
        ("kto", ("desirable_weight", "undesirable_weight")),
        ("simpo", ("simpo_gamma", "cpo_alpha")),
        ("dpo", (_PRECOMPUTE_OPTION, *_REFERENCE_OPTIONS)),
    ):
        if any(values.get(option) not in (None, False) for option in options):
            yield TrainingMethod(name, settings.describe(*options))
    if match := re.search("dpo|simpo|grpo|ppo", str(values.get("loss._component_")).lower()):
        yield TrainingMethod(match[0], settings.describe("loss._component_"))
    yield from _iter_custom_option_methods(settings)
    match = _METHOD_PATTERN.search(source.lower())
    hints = (*_BETA_OPTIONS, "max_prompt_length") if match else _BETA_OPTIONS
    if not is_named_sft and any(values.get(option) is not None for option in hints):
        evidence = settings.describe(*_BETA_OPTIONS, "max_prompt_length")
        yield TrainingMethod(match[1] if match else "dpo", evidence, is_guess=True)


def _iter_custom_option_methods(settings: TrackedSettings) -> Iterator[TrainingMethod]:
    """Yield the preference methods that custom options select, as in `--algorithm dpo`."""
    for option in filter(_CUSTOM_METHOD_OPTION.fullmatch, settings.values):
        if (name := str(settings.values[option]).lower()) in _WITH_REFERENCE | _REFERENCE_FREE:
            yield TrainingMethod(name, settings.describe(option), is_guess=True)


def read_objective(
    settings: TrackedSettings,
    defaults: FinetuningDefaults,
    launch: LaunchCommand | None,
    files: JobFiles,
    builder: PlanBuilder,
) -> None:
    """Set `training.objective` and its reference model, or record that no plan can express them.

    Call this after `read_model`, because the reference model depends on LoRA.
    """
    method = detect_method(settings, launch, builder.source)
    if method is None or builder.values.get(_OBJECTIVE) in {"supervised", "grpo", "ppo"}:
        return
    if method.name in _DISTILLATION:
        if not _has_teacher(settings, builder):
            # Such a name may also mean supervised training on a teacher's answers.
            reason = "modelled as supervised fine-tuning, because the job names no teacher"
            builder.warn(method.evidence, reason, _OBJECTIVE)
            return
        builder.set(_OBJECTIVE, "distillation", f"from {method.evidence}")
        _read_teacher(method, settings, files, builder)
    elif method.name in _WITH_REFERENCE | _REFERENCE_FREE | _REWARD_MODELS:
        _read_preference_method(method, settings, builder)
        _read_reference(settings, files, builder)
        if method.name not in _REWARD_MODELS:
            _read_preference_loss(settings, defaults, builder)
    elif _OBJECTIVE not in builder.values:
        builder.issues.append(_describe_unsupported(method))
        return
    if settings.get_bool("disable_dropout") is not False:
        builder.unset("model.lora_dropout")
    for option in _CONVERGENCE_OPTIONS:
        if settings.get_raw(option) is not None:
            builder.ignore(settings.describe(option), REASON_CONVERGENCE)


def _describe_unsupported(method: TrainingMethod) -> PlanIssue:
    problem = f"this job's method cannot be imported ({method.evidence})"
    if method.name in {"kto", "bco"}:
        problem += ": it trains on single sequences, with up to three passes without gradients"
        hint = f"--set {_OBJECTIVE}=dpo gives an upper bound on its time and memory"
    else:
        hint = f"--set {_OBJECTIVE}=supervised predicts only its update; for generation, write"
        hint += " a [rollout] table"
    return PlanIssue(_OBJECTIVE, problem, hint)


def _read_preference_method(
    method: TrainingMethod, settings: TrackedSettings, builder: PlanBuilder
) -> None:
    if method.is_guess:
        builder.guess(_OBJECTIVE, "dpo", f"the job sets {method.evidence}")
    else:
        builder.set(_OBJECTIVE, "dpo", f"from {method.evidence}; the batch sizes count pairs")
    name = next(iter(_REFERENCE_FREE.intersection(settings.get_list(*_LOSS_OPTIONS))), method.name)
    if name not in _WITH_REFERENCE:
        label = "a reward model" if name in _REWARD_MODELS else name.upper().replace("SIM", "Sim")
        builder.set(_REFERENCE, False, f"{label} trains on pairs without a reference model")
    if name in _REWARD_MODELS:
        builder.set("model.task", "sequence-classification")
        builder.set("model.num_labels", 1)


def _read_reference(settings: TrackedSettings, files: JobFiles, builder: PlanBuilder) -> None:
    is_precomputed = settings.get_bool(_PRECOMPUTE_OPTION)
    is_free = settings.get_bool("reference_free")
    is_copy = settings.get_bool("rl_adapter_ref_model")
    name = settings.get_raw(*_REFERENCE_OPTIONS)
    if _REFERENCE in builder.values:
        return
    if is_precomputed or is_free:
        builder.set(_REFERENCE, "precomputed" if is_precomputed else False)
    elif name or is_copy:
        # A checkpoint that is not found is usually the supervised model that DPO starts from.
        model = _find_model(str(name), files) if name else None
        is_policy = model is None or catalogue_name(str(builder.values.get("model.name"))) == model
        builder.set(_REFERENCE, "copy" if is_policy else model)


def _read_preference_loss(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    """Set whether the preference loss is fused, and apply TRL's default maximum length."""
    if settings.get_bool("use_liger_loss", "dpo_use_liger_kernel"):
        builder.set("model.fused_loss", True)
    elif defaults.is_config_driven:
        if builder.values.get("model.kernels") == "liger":
            builder.set("model.fused_loss", False, "Liger's cross-entropy does not apply to pairs")
    elif builder.values.get("model.kernels") in {None, *HF_KERNELS}:
        remark = "TRL holds the logits of both models until 1.14, and is fused since 1.15"
        builder.guess("model.fused_loss", False, remark)
    if not defaults.is_config_driven and builder.is_guess("model.sequence_length"):
        remark = "the job sets no maximum length, and this is TRL's default"
        length = TRL.get_default("model.sequence_length")
        builder.replace_with_guess("model.sequence_length", length, remark)


def _has_teacher(settings: TrackedSettings, builder: PlanBuilder) -> bool:
    is_named = any(settings.values.get(option) for option in (*_TEACHER_OPTIONS, "kd_trainer"))
    return is_named or _REFERENCE in builder.values


def _read_teacher(
    method: TrainingMethod, settings: TrackedSettings, files: JobFiles, builder: PlanBuilder
) -> None:
    name = settings.get_raw(*_TEACHER_OPTIONS)
    if settings.get_bool("kd_trainer") and name is None:
        builder.set(_REFERENCE, "precomputed", "the data set holds the teacher's log-probabilities")
    elif model := name and (_find_model(str(name), files) or _find_repository(str(name))):
        builder.set(_REFERENCE, model, f"from {abbreviate(name)}")
    elif _REFERENCE not in builder.values:
        problem = f"the teacher {abbreviate(name)} is not a known model or a checkpoint folder"
        hint = f"add --set {_REFERENCE}=… with a model name or the path of a config.json"
        builder.issues.append(PlanIssue(_REFERENCE, problem, hint))
    on_policy_fraction = settings.get_text("lmbda")
    if on_policy_fraction not in {"0", "0.0"} and (on_policy_fraction or method.name == "gkd"):
        reason = "the student's generation of its own samples is not counted"
        builder.warn(settings.describe("lmbda") if on_policy_fraction else method.evidence, reason)


def _find_model(name: str, files: JobFiles) -> str | None:
    """Return the `reference_model` for a checkpoint's folder or name; None if it is unknown."""
    name = name.strip("'\"").rstrip("/")
    folder = files.find(name)
    if folder and (folder / "config.json").is_file():
        return str(folder.absolute() / "config.json")
    if catalogue.is_builtin_model(name):
        return name
    return catalogue_name(name) or guess_catalogue_name(name)


def _find_repository(name: str) -> str | None:
    """Return `name` if it is a Hugging Face repository whose config.json is available."""
    is_available = not name.startswith(".") and is_repository_id(name) and can_fetch_config(name)
    return name if is_available else None
