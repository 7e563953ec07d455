"""Spaces and joiners in a user's text survive, but escape codes and bidi overrides do not."""

import json
import sys
import unicodedata

import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.one_rank.result_file import to_one_line
from rehearsal.models.captured.file_format import VERSION, parse_capture
from rehearsal.parsing.printable_text import is_printable
from rehearsal.simulator.cli.command_io import _to_terminal_line
from rehearsal.simulator.interop.exporting.export_job import one_line
from rehearsal.simulator.planning.sections.own_graphs import _new_graph
from rehearsal.simulator.planning.text.toml_writer import toml_comment
from tests.samples.small_plans import make_small_plan

SPACES = "a\u00a0b\u2009c\u202fd\u3000e\u2007f\u200bg"
PERSIAN = "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645\u200f"
EMOJI = "\U0001f469\u200d\U0001f4bb\U0001fae9"  # the last is newer than Python 3.11
FLAG = "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"
UNSAFE = "\x00\x07\x1b\x7f\x9b\u202a\u202d\u202e\u2066\u2069\ud800\uffff"


def read_captured_name(text):
    return parse_capture(json.dumps({"version": VERSION, "precisions": {"a": 1}, "n": text}))["n"]


FILTERS = {
    "title": lambda text: make_small_plan().replace(title=text).title,
    "description": lambda text: make_small_plan().replace(description=text).description,
    "graph": lambda text: str(_new_graph(text)),
    "capture": read_captured_name,
    "comment": lambda text: toml_comment(text).removeprefix("# "),
    "export": one_line,
    "one rank": to_one_line,
    "terminal": lambda text: _to_terminal_line(text).removesuffix("\n"),
}


@pytest.mark.parametrize("name", FILTERS)
def test_a_filter_keeps_words_apart_and_control_characters_out(name):
    clean = FILTERS[name]
    for text in (PERSIAN, EMOJI, FLAG):
        assert clean(text) == text
    assert clean(SPACES).split() == SPACES.split()
    assert clean("a\u2028b\x0cc\x85d").split() == list("abcd")
    assert not set(clean(f"a{UNSAFE}b")) & set(UNSAFE)


def test_all_that_python_prints_and_every_space_is_printable():
    characters = map(chr, range(sys.maxunicode + 1))
    text = "".join(c for c in characters if c.isprintable() or unicodedata.category(c) == "Zs")
    assert is_printable(text)


def test_a_title_with_no_break_spaces_reaches_the_report_and_a_saved_plan(tmp_path):
    title = "Llama\u00a03\u00a08B"
    plan = make_small_plan().replace(title=title)
    assert simulate(plan).text().split()[:3] == ["Llama", "3", "8B"]
    plan.save(tmp_path / "plan.toml")
    assert Plan.load(tmp_path / "plan.toml").title == title
