"""Export a DPO plan as the arguments of TRL's `dpo` script, and refuse other objectives.

Source: TRL 1.20, `trl/scripts/dpo.py` and `DPOConfig`.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import format_option, format_trainer_option
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.objectives import other_reference_name

OBJECTIVE_KEYS = ("training.objective", "training.reference_model")
"""The keys that `check_objective` checks for every format."""
TRL_FORMATS = ("accelerate", "deepspeed")
_DPO_SCRIPT_NOTE = (
    "train.py is TRL's trl/scripts/dpo.py, or your script with the same arguments. Add",
    "--dataset_name with a data set of preference pairs.",
)


def refuse_rollout(plan: Plan) -> None:
    """Raise `PlanError` for an RL plan, of which any format but verl would run only the update."""
    if plan.rollout:
        problem = "an RL job cannot be exported in this form, which has no generation"
        hint = "use --to verl; to export a supervised job, remove [rollout] and training.objective"
        raise PlanError([PlanIssue("rollout", problem, hint)])


def check_objective(job: ExportJob) -> None:
    """Record an error if the export format lacks the plan's objective or its reference model."""
    training = job.plan.training
    model = job.plan.model
    if training.objective == "supervised" or job.plan.source.rollout:
        return
    if training.objective != "dpo" or job.target not in {*TRL_FORMATS, "transformers"}:
        problem = f"the export to {job.target} has no {training.objective} objective"
        hint = "use --to trl, deepspeed or transformers"
        if training.objective != "dpo":
            hint = (
                "only DPO, and GRPO and PPO with [rollout], are exported;"
                " --set training.objective=supervised exports the model and layout"
            )
        job.issues.append(PlanIssue("training.objective", problem, hint))
        return

    shape = job.model.shape
    # Unsloth's kernels set the shape's `fused_loss`.
    is_chunked = bool((shape or model).fused_loss or model.kernels == "liger")
    # Other kernels may fuse the loss in their own way, which neither value of the key describes.
    is_fused = is_chunked or bool(shape and shape.has_fused_loss)
    if is_chunked == is_fused:
        # Unset, it would take the default of the newest TRL on import.
        job.assumed_values["model.fused_loss"] = is_fused
    # TRL's reference is the initial model. Under LoRA, it is the policy with its adapters off.
    is_copy = training.reference_model == "copy" and model.lora_rank is not None
    if training.reference_model is False or is_copy or other_reference_name(training):
        hint = 'TRL\'s dpo script takes true or "precomputed"'
        job.reject("training.reference_model", hint)
    if job.plan.batch.padding == "packed":
        job.reject("batch.padding", "TRL does not pack pairs")
    if not is_fused:
        job.add_note("TRL 1.15 and later need less memory: predict with model.fused_loss = true.")


def describe_script(job: ExportJob, supervised_note: tuple[str, ...]) -> tuple[str, ...]:
    """Return the comment that says which training script parses the exported arguments."""
    return _DPO_SCRIPT_NOTE if job.plan.training.objective == "dpo" else supervised_note


def objective_arguments(job: ExportJob) -> Iterator[str]:
    """Yield the arguments of `SFTConfig` and `DPOConfig` that select the loss."""
    if (
        job.plan.training.objective == "supervised"
        and job.plan.model.fused_loss
        and job.plan.model.kernels != "liger"
    ):
        yield format_option("loss_type", "chunked_nll")
    if job.plan.training.reference_model == "precomputed":
        yield format_trainer_option("training.reference_model=precomputed", "true")
