"""The findings on plans that every answer has, whether it is about one plan or a table of them."""

from __future__ import annotations

from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_findings
from rehearsal.simulator.output.reporting.guess_notes import list_import_findings
from rehearsal.simulator.output.reporting.kernel_notes import list_package_findings
from rehearsal.simulator.output.reporting.update_only import UPDATE_ONLY
from rehearsal.simulator.planning.plan import Plan


def list_shared_findings(*plans: Plan | None) -> list[Finding]:
    """Return the caveats of the plans' profiles and imports, and what else their figures assume.

    It takes no prediction. None stands for a row without a valid plan.
    """
    valid = [plan for plan in plans if plan]
    findings = [*list_fit_findings(valid), *list_package_findings(valid)]
    if any(plan.is_update_only for plan in valid):
        findings.append(UPDATE_ONLY)
    for plan in valid:
        findings += list_import_findings(plan)
    return merge_findings(findings)
