"""The JSON file that holds a traced PyTorch model: its format version and size limits.

For each precision, `layers` lists the distinct layers and `order` their sequence. A layer has its
`parameters`, and its `operators` with their `forward` and `backward` calls and `saved` tensors. A
call's optional `tag` is `pointwise`, `strided` or `reduction`. A size is a number or a polynomial:
`{"b*s/tp": 4096}` is 4096 x micro-batch size x sequence length / TP size.

Version 2 adds `is_channels_last` to each precision. Without it, the plan's default layout applies.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from typing import Any, Literal

from rehearsal.parsing.integer_parsing import explain_json_error
from rehearsal.parsing.printable_text import replace_unprintable

CAPTURE_FORMAT_NAME = "rehearsal-capture"
VERSION = 2
MAX_FILE_SIZE = "32 MB"
MAX_LAYERS = 10_000
MAX_STEPS = 100_000
"""Limit on the steps of an RNN or a loop, because each step becomes a kernel."""

Precision = Literal["bf16", "autocast", "fp32"]
_FORMAT_PATTERN = re.compile(rf'"format"\s*:\s*"{CAPTURE_FORMAT_NAME}"')
_MAYBE_UNPRINTABLE = re.compile(r"\\[bfnrtu]|[^\0-~]")  # JSON escapes the rest


def is_capture(text: str) -> bool:
    """Return whether a model file holds a traced PyTorch model, not a Hugging Face config."""
    return _FORMAT_PATTERN.search(text) is not None


@lru_cache(maxsize=8)
def parse_capture(text: str) -> dict[str, Any]:
    """Parse the JSON text of a traced-model file, and check its format version.

    Raises:
        ValueError: The text is not JSON, or has another format version.
    """
    try:
        content = json.loads(text)
        if _MAYBE_UNPRINTABLE.search(text):
            content = _make_printable(content)
    except (ValueError, RecursionError) as error:
        reason = explain_json_error(error, text)
        raise ValueError(f"is not valid JSON ({reason}); capture it again") from None
    version = content.get("version") if isinstance(content, dict) else None
    if version not in range(1, VERSION + 1):
        raise ValueError(
            f"has format version {str(version)[:20]}, but this release reads versions 1 to"
            f" {VERSION}; upgrade Rehearsal, or capture the model again"
        )
    if not isinstance(content.get("precisions"), dict) or not content["precisions"]:
        raise ValueError("is damaged (precisions holds no trace); capture the model again")
    return dict(content)


def _make_printable(value: Any) -> Any:
    """Replace the control characters in all strings, since reports print names and notes."""
    if isinstance(value, str):
        return replace_unprintable(value, "?")
    if isinstance(value, dict):
        return {_make_printable(key): _make_printable(item) for key, item in value.items()}
    return [*map(_make_printable, value)] if isinstance(value, list) else value
