"""The output that the manual quotes is what the commands print today."""

import pytest

from tests.golden.hints import REGENERATE_HINT
from tests.golden.quoted_output import PAGES, PICTURE, run_examples, update_excerpt, update_page

# A real run drew this one.
MEASURED_PICTURES = {"validation.svg"}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_quoted_output_is_current_and_every_plot_is_drawn(page):
    text = page.read_text("utf-8")
    updated = update_page(page)
    assert updated.text == text, REGENERATE_HINT
    assert set(updated.pictures) == set(PICTURE.findall(text)) - MEASURED_PICTURES


def test_examples_save_their_files_and_fill_an_empty_block(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "from pathlib import Path\nprint(Path('a.toml').read_text(), end='')"
    examples = f"```toml\n# a.toml\nx = 1\n```\n```python\n{code}\n```\n"
    updated = run_examples(f"{examples}```text\n```\n")
    assert updated == f"{examples}```text\n# a.toml\nx = 1\n```\n"


def test_an_example_with_an_unexpected_exit_code_fails(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = "```sh\nsimulate missing.toml{}\n```\n```text\n```\n"
    assert "missing.toml" in run_examples(page.format("  # exit code 2")).partition("```text")[2]
    with pytest.raises(AssertionError, match=r"simulate missing\.toml"):
        run_examples(page.format(""))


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
