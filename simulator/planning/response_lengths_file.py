"""Read the measured response lengths that `rollout.lengths_file` names."""

from __future__ import annotations

import re
from pathlib import Path

from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.topologies.text_files import decode_text, read_bytes

_MAX_FILE_SIZE = "20 MB"
_LENGTH = re.compile(r"([0-9]{1,9})(\.0*)?")


def read_response_lengths(path: str) -> list[int]:
    """Return the lengths in a text file or a JSON array. `#` starts a comment.

    Raises:
        ValueError: The file cannot be read, is empty, or holds anything but positive integers.
    """
    try:
        text = decode_text(read_bytes(Path(path), _MAX_FILE_SIZE))
    except OSError as error:
        raise ValueError(error.strerror or str(error)) from None
    except UnicodeDecodeError:
        raise ValueError("it is not a text file") from None
    lengths = []
    for line_number, line in enumerate(text.splitlines(), start=1):
        for word in re.findall(r"[^\s,\[\]]+", line.partition("#")[0]):
            match = _LENGTH.fullmatch(word)
            if match is None or not int(match[1]):
                problem = f"{format_value(word)} is not a positive integer"
                raise ValueError(f"line {line_number}: {problem}")
            lengths.append(int(match[1]))
    if not lengths:
        raise ValueError("it holds no lengths")
    return lengths
