"""A plan from the arguments of Megatron-LM, or of one of its forks."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.deepspeed import read_engine
from rehearsal.simulator.interop.importing.draft import UNKNOWN_VALUE, Draft
from rehearsal.simulator.interop.importing.files import Files
from rehearsal.simulator.interop.importing.machine import Place, place
from rehearsal.simulator.interop.importing.megatron.network import read_network
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.megatron.reasons import explain
from rehearsal.simulator.interop.importing.megatron.splits import (
    read_degrees,
    read_groups,
    read_splits,
)
from rehearsal.simulator.interop.importing.megatron.training import read_batch, read_training


def read_megatron(options: Options, said: Place, files: Files, draft: Draft) -> None:
    """Fill in a plan from the options of a command or a log.

    Args:
        options: of Megatron-LM.
        said: the GPUs that the launcher uses.
        files: may include the DeepSpeed config.
        draft: to fill in.
    """
    read_degrees(options, draft)
    read_network(options, draft)
    read_batch(options, draft)
    read_splits(options, draft)
    read_training(options, draft)
    if options.has("deepspeed") or files.get("deepspeed"):
        config = files.add(options.raw("deepspeed-config"), "deepspeed")
        if config:
            read_engine(config, draft)
        else:
            draft.lose(
                options.shown("deepspeed-config"),
                "the DeepSpeed config, which sets the ZeRO stage and offload, was not"
                " found; pass it with --with FILE",
            )
    place(draft, said)
    read_groups(options, draft)
    for line in (*options.unknown, *options.strays()):
        draft.lose(line, UNKNOWN_VALUE)
    for name in options.rest():
        explain(name, options, draft)
