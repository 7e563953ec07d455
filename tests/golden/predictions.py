"""Load, compute and write the golden predictions of the reference plans."""

import json
import tomllib
from pathlib import Path

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan

ROOT = Path(__file__).parents[2]
GOLDEN_FILE = Path(__file__).parent / "predictions.toml"
HEADER = """\
# What the reference plans are predicted to take. The commit that moves a
# number says why; `make regenerate` then writes it here.
"""
INPUT_KEYS = ("name", "plan", "set")
BREAKDOWN_KEYS = ("compute_s", "exposed_communication_s", "bubble_s", "host_s")


def load_golden_entries():
    """Return the golden test cases, each with its plan, overrides and expected values."""
    return tomllib.loads(GOLDEN_FILE.read_text("utf-8"))["prediction"]


def get_case_inputs(entry):
    return {key: entry[key] for key in INPUT_KEYS if key in entry}


def predict_golden_case(entry):
    """Return the current step time, MFU, memory and traffic for a golden case's plan."""
    result = simulate(Plan.load(ROOT / entry["plan"], entry.get("set", ())))
    values = result.to_json()
    return {
        "status": values["status"],
        "step_time_s": _round_to_nine_digits(values["step_time_s"]),
        "mfu": _round_to_nine_digits(values["mfu"]),
        "memory_peak_bytes": _round_to_nine_digits(values["memory_peak_bytes"]),
        "sent_bytes": _round_to_nine_digits(sum(row["bytes"] for row in values["ledger"])),
        **{key: _round_to_nine_digits(values["breakdown"][key]) for key in BREAKDOWN_KEYS},
    }


def write_golden_file():
    """Rewrite `predictions.toml` with the current predictions for the same plans."""
    blocks = [HEADER]
    for golden_case in load_golden_entries():
        values = {**get_case_inputs(golden_case), **predict_golden_case(golden_case)}
        text = "\n".join(f"{key} = {json.dumps(value)}" for key, value in values.items())
        blocks.append(f"\n[[prediction]]\n{text}\n")
    GOLDEN_FILE.write_text("".join(blocks), "utf-8")


def _round_to_nine_digits(value):
    """Keep more digits than the test compares, but drop the noisy last bits."""
    return float(f"{value:.9g}")
