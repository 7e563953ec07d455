"""Format and write `libraries.md`: each library's defaults, and its prediction for one job."""

from pathlib import Path

from rehearsal import Plan, simulate
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.prediction.assumptions.listing import iter_library_defaults

TABLE_FILE = Path(__file__).with_name("libraries.md")
PAGE = """\
# Expected results by library

Llama 3 8B on eight H100, with one sample of 8,192 tokens per GPU.

| library | keys |
| --- | --- |
{defaults}

| library | states, GiB | memory, GiB | step, s |
| --- | --- | --- | --- |
{predictions}
"""
SEQ_LEN = 8192
EIGHT_GPU_SECTIONS = {
    "model": {"name": "llama3-8b", "sequence_length": SEQ_LEN},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "h100", "gpus_per_node": 8, "fabric": "nvlink-4"},
}


def library_plan(library, **tables):
    training = {"library": library, **tables.pop("training", {})}
    return Plan.from_mapping({**EIGHT_GPU_SECTIONS, "training": training, **tables})


def format_defaults_row(library):
    descriptions = (each.description for each in iter_library_defaults(library_plan(library)))
    settings = ", ".join(text.partition(".")[2].partition(", from")[0] for text in descriptions)
    return f"| `{library}` | {settings} |"


def format_prediction_row(library):
    result = simulate(library_plan(library))
    states, total = result.memory.states / 2**30, result.memory.total / 2**30
    return f"| `{library}` | {states:.1f} | {total:.0f} | {result.step_time_s:.2f} |"


def write_library_table():
    names = sorted(LIBRARIES)
    page = PAGE.format(
        defaults="\n".join(map(format_defaults_row, names)),
        predictions="\n".join(map(format_prediction_row, names)),
    )
    TABLE_FILE.write_text(page, "utf-8")
