"""`simulate capture`: a model file from PyTorch code or a Hugging Face config."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.command_io import output_file, print_result
from rehearsal.simulator.cli.options import OUTPUT_FILE, check_output_paths, debug_option

_PRECISIONS = ("bf16", "autocast", "fp32")


@click.command()
@click.argument("source")
@click.option("--out", type=OUTPUT_FILE, required=True, help="The capture file to write (JSON).")
@click.option(
    "--batch-size",
    type=click.IntRange(min=1),
    default=2,
    show_default=True,
    help="Batch size to trace at. Plans can use any micro-batch size.",
)
@click.option(
    "--sequence-length",
    type=click.IntRange(min=1),
    help="Sequence length to trace at. Default: that of the build function, or the"
    " model's maximum up to 4096.",
)
@click.option(
    "--block",
    "blocks",
    metavar="CLASS",
    multiple=True,
    help="Module class that is a unit of FSDP, activation checkpointing and pipelines."
    " Repeatable. Default: the repeated submodules.",
)
@click.option(
    "--precision",
    "precisions",
    type=click.Choice(_PRECISIONS),
    multiple=True,
    default=_PRECISIONS,
    help="Precision to trace in. Repeatable. Default: all three.",
)
@click.option(
    "--device",
    type=click.Choice(["cuda", "cpu"]),
    default="cuda",
    show_default=True,
    help="Whose kernels and autocast rules apply. No GPU is needed.",
)
@click.option(
    "--trust-remote-code",
    is_flag=True,
    help="Run the model code in a Hugging Face repository or folder.",
)
@debug_option
def capture(source: str, out: Path, **options: Any) -> None:
    """Record a PyTorch model's training step for `model.file`.

    SOURCE is FILE.py:FUNCTION, where FUNCTION(batch_size) returns the module and a
    tuple or dict of example inputs. It can also be the config file, folder or
    repository id of a transformers or diffusers model. Neither a GPU nor the weights
    are needed.
    """
    stem, separator, _ = source.partition(".py:")
    source_path = f"{stem}.py" if separator else source
    check_output_paths([source_path], out)
    # Imported by name, because `calibration` is a layer above `simulator`.
    capturing = import_module("rehearsal.calibration.capture.capturing")
    captured = capturing.capture(source, **options)
    with output_file(out) as file:
        file.write_text(captured.text, encoding="utf-8")
    print_result(repr(captured))
