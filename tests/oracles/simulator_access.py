"""Load and run generated plans through only the simulator's public API and CLI."""

import io
import json
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.cli import main


def to_toml(plan):
    """Format a plan of dotted keys as TOML."""
    lines_by_section = {}
    for dotted_key, value in plan.items():
        section, _, key = dotted_key.rpartition(".")
        lines_by_section.setdefault(section, []).append(f"{key} = {_toml_value(value)}\n")
    top_level = "".join(lines_by_section.pop("", ()))
    tables = (f"[{name}]\n{''.join(keys)}" for name, keys in lines_by_section.items())
    return top_level + "\n".join(tables)


def format_overrides(overrides):
    """Format dotted keys on one line; a key without a value is removed from the plan."""
    return ", ".join(
        f"no {key}" if value is None else f"{key} = {_toml_value(value)}"
        for key, value in overrides.items()
    )


def _toml_value(value):
    if callable(value):  # a scheme function, whose code `--scheme-file` supplies
        return f'"{value.__name__}()"'
    if isinstance(value, list):
        return f"[{', '.join(map(_toml_value, value))}]"
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{k} = {_toml_value(v)}' for k, v in value.items())} }}"
    return json.dumps(value)


def is_collective(plan):
    return "collective.pattern" in plan


def is_benchmark(plan):
    """Whether the plan is a collective benchmark or a similarity search, and trains nothing."""
    return "batch.global" not in plan


def _to_tables(plan):
    tables = {}
    for dotted_key, value in plan.items():
        *path, key = dotted_key.split(".")
        table = tables
        for name in path:
            table = table.setdefault(name, {})
        table[key] = value
    return tables


def load_short_keys(keys):
    """Return the training plan of keys that are spelled as in `--set`."""
    return Plan.from_mapping({}, keys)


def load(plan):
    """Build a `Plan` from a dict of dotted keys."""
    return Plan.from_mapping(_to_tables(plan))


def validate(plan):
    """Raise `PlanError` if the simulator rejects the plan."""
    if is_benchmark(plan):
        _check_with_cli(plan)
        _check_protocol(plan)
    else:
        load(plan)


def _check_protocol(plan):
    """Raise `PlanError` if an algorithm lacks a stated protocol, which only a prediction finds."""
    if plan.keys() >= {"collective.protocol", "collective.algorithm"}:
        try:
            collective_json(plan)
        except PlanError as error:
            if error.faults[0].key == "collective.protocol":
                raise


def collective_json(plan):
    """Predict a `[collective]` or `[similarity_search]` plan."""
    return simulate(_to_tables(plan)).to_json()


class RefusedError(PlanError):
    """The CLI rejected the plan as invalid, with exit code 2."""

    def __init__(self, message):
        Exception.__init__(self, message)

    def __str__(self):
        return self.args[0]


def _check_with_cli(plan):
    out, err = io.StringIO(), io.StringIO()
    with TemporaryDirectory() as folder, redirect_stdout(out), redirect_stderr(err):
        path = Path(folder, "plan.toml")
        path.write_text(to_toml(plan))
        try:
            main(["check", str(path)])
        except SystemExit as exit_request:
            code = exit_request.code
    if code in {130, 143}:  # SIGINT and SIGTERM
        raise KeyboardInterrupt
    if code:
        raise (RefusedError if code == 2 else RuntimeError)(err.getvalue())
