"""The command line that the oracle programs share: a range of seeds."""

import argparse


def build_parser(description):
    """Return a parser for FIRST and STOP, to which a program may add its own options."""
    parser = argparse.ArgumentParser(
        description=description,
        epilog="The exit code is 1 if a seed fails.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("first", metavar="FIRST", type=int, help="the first seed")
    parser.add_argument(
        "stop",
        metavar="STOP",
        type=int,
        nargs="?",
        help="the seed after the last one (default: check only FIRST)",
    )
    return parser


def get_seeds(parser, options):
    """Return the range of seeds. An empty one is an error, because it would always pass."""
    stop = options.first + 1 if options.stop is None else options.stop
    if stop <= options.first:
        parser.error("STOP must be greater than FIRST")
    return range(options.first, stop)


def parse_seeds(description):
    """Return the seeds that the command line names."""
    parser = build_parser(description)
    return get_seeds(parser, parser.parse_args())
