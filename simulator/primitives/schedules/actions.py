"""The actions of a pipeline schedule, and their text form.

`2F0` is virtual stage 2, forward, micro-batch 0. The letters are those of
`torch.distributed.pipelining`; the zero-bubble paper writes B for I.
"""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

from typing_extensions import override

PassKind = Literal["F", "B", "I", "W"]
PASS_KINDS: dict[str, PassKind] = {"F": "F", "B": "B", "I": "I", "W": "W"}
_ACTION_PATTERN = re.compile(r"(\d+)([FBIW])(\d+)")


class Action(NamedTuple):
    """One pass of one micro-batch through one virtual stage.

    Fields:
        kind: `F` for forward, `B` for the full backward, `I` for the input gradients only, `W` for
            the weight gradients only.
    """

    stage: int
    kind: PassKind
    microbatch: int

    @override
    def __str__(self) -> str:
        """Return the text form, such as `2F0`."""
        return f"{self.stage}{self.kind}{self.microbatch}"

    @classmethod
    def parse(cls, text: str) -> Action:
        """Parse the text form, such as `2F0`.

        Raises:
            ValueError: The text is not an action.
        """
        match = _ACTION_PATTERN.fullmatch(text.strip())
        if match is None:
            raise ValueError(f"'{text}' is no action; write such as '2F0' or '0B3'")
        stage, kind, microbatch = match.groups()
        return cls(int(stage), PASS_KINDS[kind], int(microbatch))


RankSchedule = tuple[Action, ...]
Schedule = tuple[RankSchedule, ...]
