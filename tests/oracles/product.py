"""The checker's only access to the simulator: its public API and its command line."""

import io
import json
import tomllib
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal import Plan, PlanError
from rehearsal.simulator.cli import main


def to_toml(plan):
    """A plan of dotted keys as the text of a plan file."""
    tables = {}
    for dotted, value in plan.items():
        table, _, key = dotted.rpartition(".")
        tables.setdefault(table, []).append(f"{key} = {_value(value)}\n")
    return "\n".join(f"[{name}]\n{''.join(keys)}" for name, keys in tables.items())


def _value(value):
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{k} = {_value(v)}' for k, v in value.items())} }}"
    return json.dumps(value)


def is_collective(plan):
    return "collective.pattern" in plan


def load(plan):
    """The `Plan` of a training job."""
    return Plan.from_mapping(tomllib.loads(to_toml(plan)))


def validate(plan):
    """Raise PlanError if the simulator refuses the plan."""
    if is_collective(plan):
        _command("check", plan)
    else:
        load(plan)


def collective_json(plan):
    """The answer to a `[collective]` plan, which the Python API does not take."""
    return json.loads(_command("predict", plan, "--json"))


class RefusedError(PlanError):
    """Exit code 2 of the command line."""

    def __init__(self, message):
        Exception.__init__(self, message)

    def __str__(self):
        return self.args[0]


def _command(verb, plan, *options):
    out, err = io.StringIO(), io.StringIO()
    with TemporaryDirectory() as folder, redirect_stdout(out), redirect_stderr(err):
        path = Path(folder, "plan.toml")
        path.write_text(to_toml(plan))
        try:
            main([verb, str(path), *options])
        except SystemExit as end:
            code = end.code
    if code in {130, 143}:  # SIGINT and SIGTERM
        raise KeyboardInterrupt
    if code:
        raise (RefusedError if code == 2 else RuntimeError)(err.getvalue())
    return out.getvalue()
