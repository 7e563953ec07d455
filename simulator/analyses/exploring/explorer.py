"""`explore`: change a plan with widgets in a notebook, and see what each change does."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.exploring.controls import build_controls
from rehearsal.simulator.errors import MissingOptional
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.text.overrides import Overrides

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.exploring.panel import Panel


class Explorer:
    """What `explore` returns. A notebook displays it as the panel."""

    def __init__(self, panel: Panel) -> None:
        self._panel = panel

    @property
    def plan(self) -> Plan:
        """The plan that the controls describe; the last valid one while they show an error."""
        return self._panel.current.plan

    @property
    def baseline(self) -> Plan:
        """The pinned plan that the figures are compared with."""
        return self._panel.baseline.plan

    @property
    def widget(self) -> Any:
        """The panel as an ipywidgets box, to place it among other widgets."""
        return self._panel.widget

    def _repr_mimebundle_(self, **kwargs: Any) -> dict[str, Any]:
        return {**self.widget._repr_mimebundle_(**kwargs), "text/plain": repr(self)}

    @override
    def __repr__(self) -> str:
        return f"<Explorer: {plan_name(self.plan)}; the panel needs a running notebook>"


def explore(
    plan: PlanSource, *, keys: Sequence[str] = (), overrides: Overrides | None = None
) -> Explorer:
    """Show a panel in a notebook that predicts a plan again on each change of a control.

    The panel compares memory, step time, duration and cost with a pinned baseline, at first
    `plan`. Without `[run]`, it assumes 100e9 tokens, 100e6 samples or 1,000 RL steps.

    Args:
        plan, overrides: as for `simulate`.
        keys: further plan keys that get a control, such as `optimizer`.

    Raises:
        MissingOptional: ipywidgets is not installed.
        PlanError: the plan is invalid, or a key is unknown.

    >>> panel = explore(plan)  # doctest: +SKIP
    >>> simulate(panel.plan)  # doctest: +SKIP
    """
    if find_spec("ipywidgets") is None:
        raise MissingOptional("ipywidgets", "pip install ipywidgets")
    from rehearsal.simulator.analyses.exploring.panel import Panel  # noqa: PLC0415 - ipywidgets is optional

    plan = to_plan(plan, overrides)
    return Explorer(Panel(plan, build_controls(plan, [keys] if isinstance(keys, str) else keys)))
