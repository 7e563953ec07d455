"""The argument parser of the programs among the tests."""

import argparse


def build_parser(docstring):
    """Return a parser whose `--help` prints a program's docstring with its line breaks."""
    return argparse.ArgumentParser(
        description=docstring, formatter_class=argparse.RawDescriptionHelpFormatter
    )
