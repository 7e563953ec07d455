"""Pack the files that a stored run's plan refers to into its profile, and unpack them."""

from __future__ import annotations

import base64
import hashlib
import re
import zlib
from pathlib import Path

from rehearsal.parsing.text_files import read_bytes
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.model_setup.model_source import resolve_config_path
from rehearsal.units import parse_quantity

_MAX_FILE_SIZE = "100 MB"
_DIGEST_LENGTH = 12
_FILE_KEY = re.compile(rf"[0-9a-f]{{{_DIGEST_LENGTH}}}/(?!\.+$)[^/\0]+")  # a digest and a file name


class DamagedFileError(PlanError):
    """A file that a profile stores cannot be unpacked."""


def is_file_key(name: str) -> bool:
    """Return whether a stored plan names a packed file, and not a path."""
    return _FILE_KEY.fullmatch(name) is not None


def compute_file_key(name: str) -> str:
    """Return the name under which a profile stores the file at a path."""
    path = Path(resolve_config_path(name))
    return _make_key(read_bytes(path, _MAX_FILE_SIZE), path.name)


def pack_file(name: str) -> str:
    """Return the content of the file at a path as compressed text."""
    content = read_bytes(Path(resolve_config_path(name)), _MAX_FILE_SIZE)
    return base64.b64encode(zlib.compress(content)).decode()


def unpack_file(key: str, packed: str | None) -> bytes:
    """Return the content of a packed file.

    Raises:
        DamagedFileError: It is missing, or does not have the digest in its key.
    """
    try:
        max_bytes = int(parse_quantity(_MAX_FILE_SIZE, "B"))
        content = zlib.decompressobj().decompress(base64.b64decode(packed or ""), max_bytes)
    except (ValueError, zlib.error):
        content = None
    if content is None or not is_file_key(key) or key != _make_key(content, Path(key).name):
        problem = f"{key} is {'missing' if packed is None else 'damaged'}"
        issue = PlanIssue("calibration.files", problem, "restore the profile")
        raise DamagedFileError([issue], "the profile")
    return content


def _make_key(content: bytes, name: str) -> str:
    return f"{hashlib.sha256(content).hexdigest()[:_DIGEST_LENGTH]}/{name}"
