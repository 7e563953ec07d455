"""Measurements of the simulator's own speed, and checks of its results against other programs."""

import argparse
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def build_parser(docstring: str) -> argparse.ArgumentParser:
    """Return a parser whose `--help` prints a script's docstring with its line breaks."""
    return argparse.ArgumentParser(
        description=docstring, formatter_class=argparse.RawDescriptionHelpFormatter
    )
