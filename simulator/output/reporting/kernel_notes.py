"""Notes on the optional packages whose kernels a prediction assumes."""

from __future__ import annotations

from collections.abc import Iterable

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.model_setup.kernel_packages import list_kernel_packages
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.model_setup.model_customization import runs_transformers
from rehearsal.simulator.planning.plan import Plan


def _describe_packages(plan: Plan) -> str:
    """Name the optional packages that a prediction assumes; empty if there are none."""
    names = [package.name for package in list_kernel_packages(plan, build_model(plan.model))]
    if not names:
        return ""
    text = f"{' and '.join(names)} must be installed"
    if not runs_transformers(plan.model, plan.training):
        return f"{text}; the prediction assumes these kernels"
    return f"{text}; otherwise Transformers runs slower PyTorch code, which may be OOM"


def list_package_findings(plans: Iterable[Plan]) -> list[Finding]:
    """Return the packages that some plans need."""
    # These parts of a plan decide, and few tables vary them.
    distinct = {(plan.model, plan.training, plan.cluster.device): plan for plan in plans}
    packages = filter(None, map(_describe_packages, distinct.values()))
    return [Finding("needs", names) for names in dict.fromkeys(packages)]
