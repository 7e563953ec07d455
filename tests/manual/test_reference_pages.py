"""The generated reference pages are current and complete."""

import re

import click
import pytest

import rehearsal
from rehearsal.simulator.cli.commands import cli
from tests.golden.hints import REGENERATE_HINT
from tests.paths import ROOT
from tools.manual.api_reference import api_reference
from tools.manual.command_reference import command_reference

DOCS = ROOT / "docs"


@pytest.mark.parametrize(
    ("page", "generate"), [("commands.md", command_reference), ("api.md", api_reference)]
)
def test_committed_reference_page_equals_the_generated_one(page, generate):
    # click 8.2 doubles the brackets around an optional choice.
    text = re.sub(r"(?<=\[OPTIONS\] )\[(\[.*\])\]", r"\1", generate())
    is_current = (DOCS / page).read_text("utf-8") == text
    assert is_current, REGENERATE_HINT


@pytest.mark.parametrize("name", cli.commands)
def test_every_cli_option_has_help_text_and_appears_in_the_command_reference(name):
    section = command_reference().split(f"## simulate {name}\n")[1].split("\n## ")[0]
    for option in cli.commands[name].params:
        if isinstance(option, click.Option) and not option.hidden:
            assert option.help, option.opts
            assert all(flag in section for flag in option.opts)


def test_every_public_name_appears_in_the_api_reference():
    page = api_reference()
    assert [name for name in rehearsal.__all__ if f"\n## {name}\n" not in page] == []
    assert "load(path: str | os.PathLike[str]" in page.replace("(\n    ", "(")
    assert "\n* `step_time_s`: " in page


@pytest.mark.parametrize(
    ("command", "alias", "flag", "value"),
    [
        ("predict plan.toml", "--trials", "--replicas", "3"),
        ("learn plan.toml", "--lr", "--rate", "0.1"),
        ("calibrate", "--dtype", "--format", "bf16"),
    ],
)
def test_option_aliases_are_equivalent(command, alias, flag, value):
    name, *arguments = command.split()

    def parse_options(*extra_arguments):
        return cli.commands[name].make_context(name, [*arguments, *extra_arguments]).params

    assert parse_options(alias, value) == parse_options(flag, value) != parse_options()
