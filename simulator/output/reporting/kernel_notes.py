"""Notes on kernels that a job may not get: optional packages, and unusable attention."""

from __future__ import annotations

from rehearsal.simulator.planning.model_setup.kernel_packages import list_kernel_packages
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.model_setup.model_customization import runs_transformers
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.pricing.attention_choice import describe_unusable_kernel, has_kernel_limits

_UNUSABLE_KERNEL_ADVICE = (
    "The job fails unless it selects another kernel, as this prediction does. Set"
    ' training.attention_kernel = "sdpa"'
)


def describe_packages(plan: Plan) -> str:
    """Name the optional packages that a prediction assumes; empty if there are none."""
    names = [package.name for package in list_kernel_packages(plan, build_model(plan.model))]
    if not names:
        return ""
    text = " and ".join(names)
    if not runs_transformers(plan.model, plan.training):
        return f"{text}, whose kernels this prediction assumes"
    return f"{text}; otherwise Transformers runs slower PyTorch code, which may be OOM"


def list_attention_warnings(plan: Plan) -> list[str]:
    """Return a warning if the job asks for an attention kernel that cannot run its model."""
    if not has_kernel_limits(plan, build_model(plan.model)):  # this spares most plans a profile
        return []
    problem = describe_unusable_kernel(freeze_plan(plan))
    return [f"{problem}. {_UNUSABLE_KERNEL_ADVICE}"] if problem else []


def list_kernel_notes(*plans: Plan) -> list[str]:
    """Return the packages and the warnings of a table's plans, without duplicates."""
    # These parts of a plan decide, and few tables vary them.
    distinct = {(plan.model, plan.training, plan.cluster.device): plan for plan in plans}
    notes = []
    for plan in distinct.values():
        if packages := describe_packages(plan):
            notes.append(f"the job needs {packages}")
        notes += list_attention_warnings(plan)
    return list(dict.fromkeys(notes))


def format_kernel_notes(*plans: Plan) -> list[str]:
    """Return those notes as sentences for below a table."""
    return [f"{note[0].upper()}{note[1:]}." for note in list_kernel_notes(*plans)]
