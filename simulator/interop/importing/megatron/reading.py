"""A plan from a shell script that starts Megatron-LM, or one of its descendants."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.machine import Place, place, read_environment
from rehearsal.simulator.interop.importing.megatron.network import read_network
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.megatron.reasons import reason_for
from rehearsal.simulator.interop.importing.megatron.splits import (
    read_degrees,
    read_groups,
    read_splits,
)
from rehearsal.simulator.interop.importing.megatron.training import (
    read_batch,
    read_training,
)
from rehearsal.simulator.interop.importing.shell.expansion import (
    TooLong,
    Variables,
    arguments,
)
from rehearsal.simulator.interop.importing.shell.script import Reading, read_script

_HEADER = re.compile(r"^#SBATCH\s+(.*?)(?:\s#.*)?$", re.MULTILINE)
_NODES = re.compile(r"(?:--nodes[= ]|-N\s*)(\d{1,6})\b")
_PER_NODE = re.compile(
    r"(?:--gres[= ]gpu(?::[\w-]+)?:|--gpus-per-node[= ](?:[\w-]+:)?)(\d{1,3})\b"
)
_NEEDED = ("num-layers", "encoder-num-layers", "hidden-size", "num-attention-heads")


def read_megatron(
    text: str,
    draft: Draft,
    sourced: Callable[[str], str | None],
    words: Sequence[str] = (),
) -> None:
    """Fill in a plan from a script.

    Args:
        text: of the script.
        draft: to fill in.
        sourced: text of another file that the script reads; None where there is none.
        words: arguments that it is started with.

    Raises:
        PlanError: the script has no arguments of Megatron-LM.
    """
    header = "\n".join(_HEADER.findall(text))
    nodes, per_node = _count(_NODES, header), _count(_PER_NODE, header)
    variables: Variables = arguments(words)
    if nodes:
        variables |= dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES"), str(nodes))
    if per_node:
        names = ("SLURM_GPUS_ON_NODE", "SLURM_GPUS_PER_NODE")
        variables |= dict.fromkeys(names, str(per_node))
    try:
        reading = read_script(text, variables, sourced)
    except TooLong as error:
        raise PlanError([Fault("file", str(error), "", 1, 1)], draft.source) from None
    options = _options(reading)
    if not options.has(*_NEEDED):
        problem = "contains no command with Megatron-LM arguments such as --num-layers"
        remedy = "pass the script that launches training, or a DeepSpeed JSON config"
        raise PlanError([Fault("file", problem, remedy, 1, 1)], draft.source)
    nodes = options.number("nnodes", "num-nodes") or nodes
    per_node = options.number("nproc-per-node", "num-gpus") or per_node
    read_degrees(options, draft)
    read_network(options, draft)
    read_batch(options, draft)
    read_splits(options, draft)
    read_training(options, draft)
    place(draft, Place(nodes, per_node, f"{draft.source}\n{text}"))
    read_groups(options, draft)
    read_environment(_environment(reading), draft)
    for line in options.unknown:
        draft.leave(
            line,
            "the value is only known when the script runs, so the option is ignored",
        )
    for name in options.rest():
        draft.leave(options.shown(name), reason_for(name))


def _count(pattern: re.Pattern[str], text: str) -> int:
    found = pattern.search(text)
    return int(found[1]) if found else 0


def _environment(reading: Reading) -> dict[str, str]:
    """Variables that a script sets, or hands over as `-x NAME=VALUE`."""
    words = (word for command in reading.commands for word in command if "=" in word)
    given = dict(word.split("=", 1) for word in words)
    plain = {k: v for k, v in reading.variables.items() if isinstance(v, str)}
    return given | plain


def _options(reading: Reading) -> Options:
    """Options of the command with most of them, or else of all variables."""
    found = [Options(list(_words(command))) for command in reading.commands]
    best = max(found, key=len, default=Options([]))
    if best.has(*_NEEDED):
        return best
    values = [
        " ".join(value) if isinstance(value, list) else value
        for value in reading.variables.values()
    ]
    return Options(
        [word for value in values if "--" in value for word in value.split()]
    )


def _words(command: list[str]) -> Iterator[str]:
    """Words of a command; several options in one word count by themselves."""
    for word in command:
        yield from word.split() if "--" in word and " " in word else [word]
