"""Check plans for `--module`, which runs a captured model under DDP or FSDP."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.calibration.capture.target import split_target
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.toml_writer import toml_value

_ALLOWED_VALUES: dict[str, tuple[object, ...]] = {
    "parallelism.tensor": (1,),
    "parallelism.context": (1,),
    "parallelism.pipeline": (1,),
    "parallelism.expert": (1,),
    "parallelism.zero": (0, 3),
    "parallelism.recompute": ("none", "full"),
    "synchronization.scheme": ("all-reduce",),
    "training.precision": ("fp32", "tf32", "bf16"),
}


def check_module_support(plan: Plan, module: str | None) -> None:
    """Raise `PlanError` if a capture lacks its module, or the plan cannot run it."""
    if issues := list(_module_issues(plan, module)):
        raise PlanError(issues)


def resolve_module_target(module: str) -> str:
    """Make the path in `FILE.py:FUNCTION` absolute, so that every rank finds it.

    Raises:
        UnrunnableError: There is no such file.
    """
    file, function = split_target(module)
    if not file.is_file():
        raise UnrunnableError(f"--module {file}: no such file")
    return f"{file.absolute()}:{function}"


def _module_issues(plan: Plan, module: str | None) -> Iterator[PlanIssue]:
    is_captured = plan.build_model().is_captured
    if module is None:
        if is_captured:
            problem = "a capture holds no code to run"
            yield PlanIssue("model.file", problem, "pass --module FILE.py:FUNCTION")
        return
    if not is_captured:
        hint = f"run `simulate capture {module} --out net.json`, and name that file"
        yield PlanIssue("model.file", "--module needs the module's capture", hint)
    for key, allowed_values in _ALLOWED_VALUES.items():
        section, _, name = key.partition(".")
        value = getattr(getattr(plan, section), name)
        if value not in allowed_values:
            problem = f"--module runs DDP and FSDP only, not {toml_value(value)}"
            yield PlanIssue(key, problem, f"allowed: {', '.join(map(toml_value, allowed_values))}")
    if plan.parallelism.layers:
        problem = "--module does not apply per-layer settings"
        yield PlanIssue("parallelism.layers", problem, "remove them")
