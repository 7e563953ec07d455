"""Run the examples of the manual, and update the output and the pictures that its pages show.

A page's examples run in order in an empty folder, as they do for a user who installed a wheel.

* A `toml` or `python` block whose first line is a comment such as `# ring.toml` is saved as that
  file. Every `simulate init` runs too.
* A `text` block is an excerpt of the output of the `sh` or `python` block before it. An empty one
  gets the whole output, and so does every one in the README and the tutorial.
* A block also runs if it names an SVG file that the page shows. That file is copied to `docs/`.
* A command must exit with 0, unless it ends in a comment such as `# exit code 3`.

Real runs are not repeated, so their output goes into `console` blocks.
"""

import io
import re
import shlex
from argparse import ArgumentParser
from contextlib import chdir, redirect_stderr, redirect_stdout
from difflib import SequenceMatcher
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rehearsal.simulator.cli import main
from tests.paths import ROOT

DOCS = ROOT / "docs"
CODE_BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# ([\w.-]+\.(?:toml|py))\n")
LAUNCH = re.compile(r"^(simulate (run|validate)|torchrun|srun|mpirun) ", re.MULTILINE)
PICTURE = re.compile(r"^!\[.*\]\((?:docs/)?([\w.-]+\.svg)\)$", re.MULTILINE)
# Their blocks are signatures, usage lines and diagrams.
PAGES_WITHOUT_EXAMPLES = {"api.md", "commands.md", "architecture.md"}
# A new user compares these with the screen.
PAGES_WITH_WHOLE_OUTPUT = {"README.md", "tutorial.md"}
PAGES = [
    page
    for page in [ROOT / "README.md", *sorted(DOCS.glob("*.md"))]
    if page.name not in PAGES_WITHOUT_EXAMPLES
]


class UpdatedPage(NamedTuple):
    """A page's text with today's output, and the pictures that its examples drew, by name."""

    text: str
    pictures: dict[str, bytes]


def list_commands(code):
    """Return the `simulate` commands of a shell block."""
    return re.findall(r"^simulate .*$", code.replace("\\\n", ""), re.MULTILINE)


def run_command(command):
    """Run a `simulate` command in the current folder, and return everything that it prints."""
    arguments = shlex.split(command, comments=True)[1:]
    output = io.StringIO()
    stdout = output
    target = None
    if ">" in arguments:
        *arguments, _, target = arguments
        stdout = io.StringIO()
    exit_code = 0
    with redirect_stdout(stdout), redirect_stderr(output):
        try:
            main(arguments)
        except SystemExit as exit_info:
            exit_code = exit_info.code or 0
    if target is not None:
        Path(target).write_text(stdout.getvalue(), "utf-8")
    expected = re.search(r"# exit code (\d)", command)
    assert exit_code == (int(expected[1]) if expected else 0), f"{command}\n{output.getvalue()}"
    return output.getvalue()


def run_block(language, code, variables):
    """Run a shell or Python block, and return what it prints."""
    if language == "sh":
        return "".join(run_command(command) for command in list_commands(code))
    output = io.StringIO()
    with redirect_stdout(output):
        exec(code, variables)
    return output.getvalue()


def is_real_run(code):
    """Return whether a block starts ranks, or reads the file that they wrote."""
    return bool(LAUNCH.search(code)) or "validation.json" in code


def update_excerpt(excerpt, output):
    """Return the lines of `output` from the excerpt's first line to its last, or their like."""
    if not excerpt:
        return output
    if excerpt in output:
        return excerpt
    old, lines = excerpt.splitlines(keepends=True), output.splitlines(keepends=True)
    start = max(range(len(lines)), key=lambda index: rate_similarity(old[0], lines[index]))
    ends = sorted(range(start, len(lines)), key=lambda index: abs(index + 1 - start - len(old)))
    end = max(ends, key=lambda index: rate_similarity(old[-1], lines[index]))
    return "".join(lines[start : end + 1])


def rate_similarity(first, second):
    """Compare the words of two lines, since their figures may have changed."""
    return SequenceMatcher(
        None, *(re.findall("[A-Za-z]+", line) for line in (first, second))
    ).ratio()


def run_examples(text, *, run_all=False, is_whole=False):
    """Run a page's examples in the current folder, and return the page with their output.

    With `run_all`, the blocks whose output the page does not show run too, except for real runs.
    With `is_whole`, no output is cut to an excerpt.
    """
    blocks = list(CODE_BLOCK.finditer(text))
    pictures = PICTURE.findall(text)
    next_languages = [block[1] for block in blocks[1:]] + [None]
    variables = {}
    output = None
    parts = []
    position = 0
    for block, next_language in zip(blocks, next_languages, strict=False):
        language, code = block.groups()
        if language == "text":
            assert output, f"no example before this block prints anything:\n{code}"
            shown = output if is_whole else update_excerpt(code, output)
            parts += [text[position : block.start(2)], shown]
            position = block.end(2)
            continue
        output = None
        file_name = FILE_NAME.match(code)
        is_shown = next_language == "text" or any(name in code for name in pictures)
        if file_name:
            Path(file_name[1]).write_text(code, "utf-8")
        elif language in {"sh", "python"} and (is_shown or run_all) and not is_real_run(code):
            output = run_block(language, code, variables)
        else:
            for command in re.findall(r"^simulate init\b.*$", code, re.MULTILINE):
                run_command(command)
    return "".join([*parts, text[position:]])


def update_page(page):
    """Run the examples that a page shows in an empty folder."""
    text = page.read_text("utf-8")
    with TemporaryDirectory() as folder, chdir(folder):
        updated = run_examples(text, is_whole=page.name in PAGES_WITH_WHOLE_OUTPUT)
        drawn = [Path(name) for name in PICTURE.findall(text) if Path(name).exists()]
        return UpdatedPage(updated, {path.name: path.read_bytes() for path in drawn})


def write_quotes(pages=PAGES):
    for page in pages:
        updated = update_page(page)
        page.write_text(updated.text, "utf-8")
        for name, picture in updated.pictures.items():
            (DOCS / name).write_bytes(picture)


if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("pages", nargs="*", type=Path, help="default: all pages")
    write_quotes([page.resolve() for page in parser.parse_args().pages] or PAGES)
