"""The widgets of `explore`, and what each of them does."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import ipywidgets

from rehearsal.simulator.analyses.exploring.controls import (
    Control,
    read_values,
)
from rehearsal.simulator.analyses.exploring.figures import predict_figures
from rehearsal.simulator.analyses.exploring.panel_html import (
    render_comparison,
    render_messages,
    render_style,
    render_workers,
)
from rehearsal.simulator.analyses.exploring.plan_edits import (
    EditedPlan,
    apply_edits,
    drop_obsolete_edits,
)
from rehearsal.simulator.analyses.search import search
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.output.html_page.html_elements import render_collapsible
from rehearsal.simulator.output.notebook import NO_MATH_CLASSES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import parse_value
from rehearsal.simulator.planning.text.short_toml import to_short_toml

_STALE_NOTE = "The figures and the plan are still those of the last valid settings."
_LAYOUT_NOTE = "“Find best layout” looks for a layout that suits the other settings."


class Panel:
    """The controls, buttons and figures of one `explore` call.

    Fields:
        current: The figures of the last settings that could be predicted.
        baseline: The figures that `current` is compared with.
        widget: The root of all widgets.
    """

    def __init__(self, plan: Plan, groups: Mapping[str, list[Control]]) -> None:
        self.current = self.baseline = predict_figures(plan)
        self._controls = [control for controls in groups.values() for control in controls]
        # The controls describe `_original` with `_edits`, which need not be a valid plan.
        self._original = plan
        self._edits: dict[str, Any] = {}
        self._is_updating = False
        self._inputs = {control.key: self._build_input(control) for control in self._controls}
        self._messages = ipywidgets.HTML()
        self._figures = ipywidgets.HTML()
        self._workers = ipywidgets.HTML()
        self._plan_text = ipywidgets.HTML()
        self._progress = ipywidgets.Output()
        self.widget = ipywidgets.VBox(
            [
                ipywidgets.HTML(render_style(), layout={"display": "none"}),
                self._build_form(groups),
                self._build_buttons(),
                *(self._progress, self._messages, self._figures, self._workers, self._plan_text),
            ]
        )
        for css_class in ("rehearsal-explorer", *NO_MATH_CLASSES):
            self.widget.add_class(css_class)
        self._show_current()

    def _build_input(self, control: Control) -> Any:
        options = {
            "description": control.label,
            "tooltip": control.key,
            "style": {"description_width": "7.5em"},
            "layout": {"width": "auto"},
        }
        if control.choices:
            widget = ipywidgets.Dropdown(**options)
        else:
            placeholder = control.unset_label
            widget = ipywidgets.Text(placeholder=placeholder, continuous_update=False, **options)
        widget.observe(lambda change: self._edit(control, change["new"]), "value")
        return widget

    def _build_form(self, groups: Mapping[str, list[Control]]) -> Any:
        columns = [
            ipywidgets.VBox(
                [
                    ipywidgets.HTML(f'<span class="heading">{heading}</span>'),
                    *(self._inputs[control.key] for control in controls),
                ]
            )
            for heading, controls in groups.items()
        ]
        grid = {"grid_template_columns": "repeat(auto-fit, minmax(14rem, 1fr))", "grid_gap": "6px"}
        return ipywidgets.GridBox(columns, layout=grid)

    def _build_buttons(self) -> Any:
        actions: dict[str, Callable[[], None]] = {
            "Find best layout": self._find_best_layout,
            "Pin as baseline": self._pin_baseline,
            "Back to baseline": self._restore_baseline,
        }
        buttons = [ipywidgets.Button(description=label) for label in actions]
        for button, action in zip(buttons, actions.values(), strict=True):
            button.on_click(lambda _, action=action: action())
        buttons[0].button_style = "primary"
        return ipywidgets.HBox(buttons, layout={"margin": "6px 0 0", "flex_flow": "row wrap"})

    def _edit(self, control: Control, text: str) -> None:
        """Predict the plan with a control's new value."""
        if self._is_updating:
            return
        key = control.key
        value = parse_value(text.strip())
        original_value = read_values(self._original, [control])[key]
        with self._report_errors():
            self._edits = drop_obsolete_edits(self._edits, key, value)
            # The original value is an edit only where another edit would replace it.
            is_original = _format_value(value) == _format_value(original_value)
            if not is_original or key in apply_edits(self._original, self._edits).overrides:
                self._edits[key] = original_value if is_original else value
            edited = apply_edits(self._original, self._edits)
            if isinstance(edited.plan, PlanError):
                raise edited.plan
            self.current = predict_figures(edited.plan)
            self._show_current(*_describe_side_effects(edited))

    def _find_best_layout(self) -> None:
        """Search for the fastest layout, even if the controls hold an invalid one."""
        with self._report_errors():
            self._messages.value = render_messages(["Searching for the fastest layout …"], "note")
            overrides = apply_edits(self._original, self._edits).overrides
            with _redirect_output(self._progress):
                found = search(self._original, overrides=overrides)
            if found.best is None:
                raise RehearsalError(found.answer)
            self.current = predict_figures(found.best)
            self._original = found.best
            self._edits = {}
            is_complete = found.is_complete and not found.is_interrupted
            caveat = "" if is_complete else " The search was cut short, so a faster one may exist."
            self._show_current(f"This is the fastest layout found that fits safely.{caveat}")

    def _pin_baseline(self) -> None:
        self.baseline = self.current
        self._figures.value = render_comparison(self.current, self.baseline)
        self._workers.value = render_workers(self.current, self.baseline)

    def _restore_baseline(self) -> None:
        self.current = self.baseline
        self._original = self.baseline.plan
        self._edits = {}
        self._show_current()

    @contextmanager
    def _report_errors(self) -> Iterator[None]:
        """Dim the figures until new ones are shown, and show why if there are none."""
        self._figures.add_class("stale")
        self._workers.add_class("stale")
        try:
            yield
        except PlanError as error:
            self._show_plan_error(error)
        except RehearsalError as error:
            self._show_error(str(error))
        except KeyboardInterrupt:
            self._show_error("Interrupted.")
        except Exception as error:
            # Jupyter shows the traceback of a callback only in its log console.
            self._show_error(f"internal error: {error!r}")
            raise

    def _show_plan_error(self, error: PlanError) -> None:
        """Show the issues of invalid settings, and every control that they mention."""
        keys = {key for issue in error.faults for key in (issue.key, *issue.related_keys)}
        for key in keys & self._inputs.keys():
            self._inputs[key].layout.display = None
        # The override would only repeat what the control shows.
        lines = [replace(issue, override="").format() for issue in error.faults]
        if all(issue.key.startswith("parallelism.") for issue in error.faults):
            lines.append(_LAYOUT_NOTE)
        self._show_error(*lines)

    def _show_error(self, *lines: str) -> None:
        self._messages.value = render_messages(lines, "error") + render_messages(
            [_STALE_NOTE], "note"
        )

    def _show_current(self, *notes: str) -> None:
        plan = self.current.plan
        self._update_inputs(plan)
        self._messages.value = render_messages(notes, "note")
        self._figures.value = render_comparison(self.current, self.baseline)
        self._figures.remove_class("stale")
        self._plan_text.value = render_collapsible("Current plan", str(plan))
        self._workers.value = render_workers(self.current, self.baseline)  # last, as it is slowest
        self._workers.remove_class("stale")

    def _update_inputs(self, plan: Plan) -> None:
        """Set every control to the value of `plan`, without predicting it again."""
        values = read_values(plan, self._controls)
        originals = read_values(self._original, self._controls)
        self._is_updating = True
        try:
            for control in self._controls:
                key = control.key
                widget = self._inputs[key]
                if control.choices:
                    options = _list_options(control, originals[key], values[key])
                    if options != widget.options:
                        widget.options = options
                text = _format_value(values[key])
                # A single node has no topology, which is not among the options.
                widget.value = (
                    None if control.choices and not (text or control.unset_label) else text
                )
                # A hidden edit could not be undone.
                is_shown = control.applies(plan) or key in self._edits
                widget.layout.display = None if is_shown else "none"
        finally:
            self._is_updating = False


def _describe_side_effects(edited: EditedPlan) -> Iterator[str]:
    """Yield notes on the keys that the edits set or unset besides their own."""
    if suggested := edited.suggested.items():
        settings = (f"{key} = {_format_value(value)}" for key, value in suggested)
        yield f"Also set: {', '.join(settings)}"
    for key, reason in edited.unset.items():
        yield f"{key} is left out: {reason}"


def _list_options(control: Control, *values: Any) -> tuple[tuple[str, str], ...]:
    """Return the `(label, text)` pairs of a drop-down list that must include `values`."""
    texts = [_format_value(choice) for choice in control.choices]
    # Without its name, a catalogue model would not be defined.
    can_unset = bool(control.unset_label) and (control.key != "model.name" or None in values)
    own_texts = [text for text in map(_format_value, values) if text and text not in texts]
    options = [(control.unset_label, "")] if can_unset else []
    options += [(text, text) for text in dict.fromkeys([*own_texts, *texts])]
    return tuple(options)


def _format_value(value: Any) -> str:
    """Return the text of a control, from which `parse_value` gives back the value."""
    if value is None:
        return ""
    text = to_short_toml({"value": value}).removeprefix("value = ").rstrip()
    short_value = parse_value(text)
    needs_no_quotes = isinstance(short_value, str) and parse_value(short_value) == short_value
    return short_value if needs_no_quotes else text.removesuffix(".0")


@contextmanager
def _redirect_output(output: Any) -> Iterator[None]:
    """Show progress bars in an `Output` widget, which on its own would swallow exceptions."""
    output.__enter__()
    try:
        yield
    finally:
        output.__exit__(None, None, None)
        output.clear_output()
