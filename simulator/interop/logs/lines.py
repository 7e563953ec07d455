"""Read the lines of a log without their prefixes, and the JSON and Python values in them."""

from __future__ import annotations

import ast
import json
import re
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.parsing.text_files import decode_text
from rehearsal.simulator.process.compressed_files import read_decompressed
from rehearsal.units import Seconds

_MAX_LOG_BYTES = 8_000_000  # the configuration comes before the first step
_MAX_VALUE_LENGTH = 20_000
_MAX_DUMP_LINES = 20_000
_SECONDS_PER_DAY = 86_400
# Syslog and CloudWatch write control characters as #015 and #033, and `cat -v` as ^M and ^[.
_CARRIAGE_RETURN = re.compile(r"\r|#015|\^M")
_ANSI_ESCAPE = re.compile(r"(?:\x1b|#033|\^\[)\[[0-9;?]*[A-Za-z]")
_PREFIX = re.compile(
    r"(?:\s*(?:"
    r"(?P<rank>\[(?:rank|default)\s?\d+\]:?|\[\d+,\d+\]<std(?:out|err)>:"  # torchrun, mpirun
    r"|\(\w+ pid=[^)]{1,60}\)|\[pod/[^\]]{1,200}\]"  # Ray, kubectl
    r"|[\w.-]{0,60}\d:(?= |$)|[\w.-]{1,60} {1,9}\|(?= |$))"  # srun, pdsh, docker compose
    r"|\[?\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[\d.,:+Z-]{0,20}\]?"
    r"|>(?= |$)"
    r")){0,4}\s*"
)
_JSON_LINE = re.compile(r'["{}\[\]]|(?:-?[\d.e+-]+|true|false|null),?$')
_FOREIGN_LINE = re.compile(r"\[[\w|]|\{'")
_ENUM = re.compile(r"<\w+\.\w+: ('[^']*'|\d+)>")
_FIELD = re.compile(r"(\w+)=(.*?),?$", re.DOTALL)
_REPR_TOKEN = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[][(){},]""")
NUMBER = r"\d+(?:\.\d+)?(?:[eE][+-]?\d+)?"
CLOCK = r"(?:\d+ days?, )?\d+(?::\d\d)+"  # as tqdm and Python's timedelta print a duration


class LogLine(NamedTuple):
    """A line of a log.

    Fields:
        rank: The label that a launcher put before it, if any.
        text: The rest, without colour codes and time stamps.
    """

    number: int
    rank: str
    text: str


def read_log_head(path: Path) -> str:
    """Return the start of a text file, which may be gzipped, or "" if it cannot be read."""
    try:
        # A pipe can only be read once.
        content = read_decompressed(path, _MAX_LOG_BYTES) if path.is_file() else b""
    except (OSError, ValueError, EOFError, zlib.error):
        return ""
    return decode_log(content)


def decode_log(content: bytes | bytearray) -> str:
    """Return a log's text, without the zeros that replace its start if it is rotated while open."""
    return decode_text(content.lstrip(b"\0"), errors="replace")


def iter_lines(text: str) -> Iterator[LogLine]:
    """Yield the lines of a log that are not blank, numbered as in an editor."""
    text = _ANSI_ESCAPE.sub("", text).replace("\N{NO-BREAK SPACE}", " ")
    for number, physical_line in enumerate(text.split("\n"), start=1):
        for part in _CARRIAGE_RETURN.split(physical_line):  # tqdm redraws its bar
            prefix = _PREFIX.match(part)
            if prefix and (rest := part[prefix.end() :].rstrip()):
                yield LogLine(number, prefix["rank"] or "", rest)


def _iter_following(lines: Sequence[LogLine], index: int) -> Iterator[str]:
    """Yield the lines that the same rank printed after one."""
    return (line.text for line in islice(lines, index + 1, None) if line.rank == lines[index].rank)


def find_json(lines: Sequence[LogLine], marker: str) -> dict[str, Any]:
    """Return the first JSON or Python dictionary that starts at the end of a pattern."""
    pattern = re.compile(rf"(?:{marker})\s*(\{{.*|$)")
    starts = ((i, match[1]) for i, line in enumerate(lines) if (match := pattern.search(line.text)))
    # Another rank's output may break into one copy.
    for index, first_line in islice(starts, 8):
        value = parse_value(first_line)
        if isinstance(value, dict):
            return value
        # DeepSpeed writes an infinite float as Python does.
        parts = (
            re.sub(r": (inf|nan)(?=,?$)", ": null", text)
            for text in _iter_following(lines, index)
            if _JSON_LINE.match(text) and not _FOREIGN_LINE.match(text)
        )
        with suppress(ValueError, RecursionError):
            value = json.JSONDecoder().raw_decode("".join([first_line, *parts]))[0]
            if isinstance(value, dict):
                return value
    return {}


def parse_fields(lines: Sequence[LogLine], index: int, start: int) -> dict[str, Any]:
    """Return the fields of a printed dataclass, whose opening bracket ends at `start`."""
    if rest := lines[index].text[start:]:
        items = list(_split_arguments(rest))
    else:  # transformers prints one field on each line
        items = []
        for text in islice(_iter_following(lines, index), _MAX_DUMP_LINES):
            if text.startswith(")"):
                break
            items.append(text)
    fields: dict[str, Any] = {}
    for match in filter(None, map(_FIELD.match, items)):
        fields.setdefault(match[1], parse_value(match[2]))
    return fields


def _split_arguments(text: str) -> Iterator[str]:
    """Yield the comma-separated parts of a text, up to an unmatched closing bracket."""
    depth = start = 0
    for token in _REPR_TOKEN.finditer(text):
        if token[0] in "([{":
            depth += 1
        elif token[0] in ")]}":
            depth -= 1
        if depth < 0 or (token[0] == "," and not depth):
            yield text[start : token.start()].strip()
            start = token.end()
        if depth < 0:
            return


def parse_value(text: str) -> Any:
    """Return the value of a Python literal or enum member, or else the text itself.

    >>> parse_value("[<FSDPOption.FULL_SHARD: 'full_shard'>]"), parse_value("OptimizerNames.SGD")
    (['full_shard'], 'sgd')
    """
    if member := re.fullmatch(r"[A-Z][a-zA-Z]+\.([A-Z][A-Z\d_]+)", text):
        return member[1].lower()
    if len(text) > _MAX_VALUE_LENGTH:
        return text
    try:
        with warnings.catch_warnings(action="ignore"):  # of escape sequences
            value = ast.literal_eval(_ENUM.sub(r"\1", text))
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return text
    if isinstance(value, set | tuple):
        return sorted(value, key=str)
    return value


def parse_clock(text: str) -> Seconds:
    """Return the time that a `CLOCK` shows.

    >>> parse_clock("01:30"), parse_clock("1 day, 0:00:14")
    (90, 86414)
    """
    days, _, time = text.rpartition(", ")
    fields = reversed(time.split(":"))
    seconds: int = sum(int(digits) * 60**power for power, digits in enumerate(fields))
    if days:
        seconds += int(days.split()[0]) * _SECONDS_PER_DAY
    return seconds


def search_lines(lines: Sequence[LogLine], pattern: str | re.Pattern[str]) -> re.Match[str] | None:
    """Return the first match of a pattern in a log."""
    return next(filter(None, map(re.compile(pattern).search, (line.text for line in lines))), None)


def compile_count(label: str) -> re.Pattern[str]:
    """Return the pattern of a number that follows a label, itself a pattern without groups."""
    return re.compile(rf"(?:{label}) *(\d[\d,]{{0,20}})")


def find_count(lines: Sequence[LogLine], label: str) -> int:
    """Return the first number that follows a label in a log, or 0."""
    match = search_lines(lines, compile_count(label))
    return int(match[1].replace(",", "")) if match else 0


def parse_counts(text: str, patterns: Mapping[str, re.Pattern[str]]) -> dict[str, int]:
    """Return the number that each pattern captures in a line, by the pattern's key."""
    return {
        key: int(match[1].replace(",", ""))
        for key, pattern in patterns.items()
        if (match := pattern.search(text))
    }
