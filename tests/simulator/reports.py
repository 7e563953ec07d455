"""Read reports without depending on where their lines wrap."""

from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.assumptions.effects import rank_assumptions


def unwrap(text):
    """Return a text with single spaces in place of line breaks and indentation."""
    return " ".join(text.split())


def explained_report(result):
    """Return the unwrapped report of `--explain`."""
    return unwrap(text_report(result, explain=True))


def find_assumption(result, key):
    """Return the assumption on a dotted key, or None."""
    return next((each for each in rank_assumptions(result) if each.key == key), None)
