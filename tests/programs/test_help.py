"""Every maintainers' program answers `--help` with a description, and does not start its work."""

import json
import re
import subprocess
import sys

import pytest

from tests.paths import ROOT

FOLDERS = ("benchmarks", "calibration", "notebooks", "tests", "tools")
MAIN_BLOCK = re.compile(r'^if __name__ == "__main__":', re.MULTILINE)
PARSING = re.compile(r"\bparse_(known_)?args\w*\(|\bparse_seeds\(|^@click\.", re.MULTILINE)


def find_programs():
    """Return the text of each `__main__.py` and each module with a main block, by its path."""
    programs = {}
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")):
            text = path.read_text("utf-8")
            if path.name == "__main__.py" or MAIN_BLOCK.search(text):
                programs[path.relative_to(ROOT).as_posix()] = text
    return programs


PROGRAMS = find_programs()


@pytest.fixture(scope="module")
def answers():
    # A program without a parser would do its work, and some rewrite stored files.
    paths = [path for path, text in PROGRAMS.items() if PARSING.search(text)]
    command = [sys.executable, "-m", "tests.programs.ask_for_help", *paths]
    return json.loads(subprocess.check_output(command, cwd=ROOT, stdin=subprocess.DEVNULL))


@pytest.mark.parametrize("path", PROGRAMS)
def test_program_answers_help(path, answers):
    assert path in answers, "the program does not parse its arguments"
    exit_code, output = answers[path]
    assert exit_code == 0, output
    usage, description, *_ = output.split("\n\n")
    assert usage.lower().startswith("usage:"), output
    # Without a description, the list of arguments would come here.
    assert not description.splitlines()[0].endswith(("arguments:", "ptions:")), output
    assert len(description.split()) >= 4, output


def test_programs_are_found_in_every_folder():
    assert {path.partition("/")[0] for path in PROGRAMS} == set(FOLDERS)
