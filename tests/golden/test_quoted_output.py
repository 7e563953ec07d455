"""The output that the manual quotes is what the commands print today."""

import pytest

from tests.golden.hints import REGENERATE_HINT
from tests.golden.quoted_output import ROOT, SOURCES, TEXT_BLOCK, update_excerpt, update_quotes

# Their blocks are signatures, usage lines and a diagram.
PAGES_WITHOUT_OUTPUT = {"api.md", "commands.md", "architecture.md"}


@pytest.mark.parametrize("page", SOURCES)
def test_quoted_output_is_current(page):
    assert update_quotes(page) == (ROOT / page).read_text("utf-8"), REGENERATE_HINT


def test_every_text_block_of_the_manual_has_a_source():
    for path in [ROOT / "README.md", *ROOT.glob("docs/*.md")]:
        if path.name not in PAGES_WITHOUT_OUTPUT:
            sources = SOURCES.get(path.relative_to(ROOT).as_posix(), [])
            assert len(TEXT_BLOCK.findall(path.read_text("utf-8"))) == len(sources), path.name


@pytest.mark.parametrize(
    ("excerpt", "expected"),
    [
        ("step 2 s\n", "step 2 s\n"),
        ("peak 8 GiB\nstep 1 s\n", "peak 9 GiB\nnew line\nstep 2 s\n"),
        ("the cost is $5\n", "the price is $7\n"),
    ],
)
def test_an_excerpt_follows_new_figures_lines_and_words(excerpt, expected):
    output = "title\npeak 9 GiB\nnew line\nstep 2 s\nthe price is $7\nstep 3 s\n"
    assert update_excerpt(excerpt, output) == expected
