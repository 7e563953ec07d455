"""Write the plan schema and the reference pages of the manual."""

from pathlib import Path

from tests.golden.quoted_output import run_command
from tools.manual.api_reference import api_reference
from tools.manual.command_reference import command_reference

ROOT = Path(__file__).parents[2]


def write_reference_pages():
    texts = {
        "plans/plan.schema.json": run_command("simulate schema"),
        "docs/plan-keys.md": run_command("simulate schema --markdown"),
        "docs/commands.md": command_reference(),
        "docs/api.md": api_reference(),
    }
    for name, text in texts.items():
        (ROOT / name).write_text(text, "utf-8")
