"""The result of an import: a plan's text, and how far the plan is the job."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass

from typing_extensions import override

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.plan import Plan


@dataclass(frozen=True, slots=True)
class Imported:
    """The result of `import_plan`: the plan's TOML text, its errors and its findings.

    Fields:
        text: the plan as TOML, with comments on assumptions and ignored settings.
        faults: validation errors that remain, and the keys that you must state because
            the plan lacks a setting that can change the memory verdict; empty if it is valid.
    """

    text: str
    faults: tuple[PlanIssue, ...] = ()
    _doubts: tuple[Finding, ...] = ()

    @override
    def __repr__(self) -> str:
        """Return the plan's text, which is what a notebook shows."""
        return self.text

    @property
    def findings(self) -> Findings:
        """Whether the plan is the job, each fault, guess and dropped setting, and the next step."""
        if self.faults:
            faults = (Finding("invalid", issue.format(), key=issue.key) for issue in self.faults)
            return Findings(merge_findings([*faults, *self._doubts]))
        return Findings(merge_findings([self._judge(), *self._doubts, *self._list_next_steps()]))

    @property
    def warnings(self) -> tuple[str, ...]:
        """Guesses and dropped settings in words; they may make the plan differ from the job."""
        return tuple(map(describe_finding, self._doubts))

    @property
    def plan(self) -> Plan:
        """The imported plan.

        Raises:
            PlanError: the plan is invalid; see `faults`.
        """
        if self.faults:
            raise PlanError(self.faults)
        return Plan.from_mapping(tomllib.loads(self.text))

    def _count(self, kind: str) -> int:
        return sum(finding.kind == kind for finding in self._doubts)

    def _judge(self) -> Finding:
        reasons = []
        if num_guesses := self._count("guessed"):
            reasons.append(f"it guesses {pluralize(num_guesses, 'value')}")
        if self._count("dropped"):
            reasons.append("it lacks settings that may change the prediction")
        if not reasons:
            return Finding("verdict", "the plan is valid, and the job's files state all its values")
        text = f"the plan is valid, but may differ from the job: {', and '.join(reasons)}"
        return Finding("verdict", text)

    def _list_next_steps(self) -> list[Finding]:
        if not self._count("guessed"):
            return [Finding("next step", "predict it", command="simulate PLAN")]
        return [
            Finding(
                "next step",
                "state each value that you know",
                command="simulate import FILE --set KEY=VALUE",
            ),
            Finding("next step", "see what the other guesses can change", command="simulate PLAN"),
        ]
