"""Fixtures for tests of the command line."""

import pytest

from rehearsal.simulator import cli


@pytest.fixture
def simulate(capsys):
    """Run a command; return exit code, stdout and stderr."""

    def run(*arguments: str) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as exit_info:
            cli.main(arguments)
        streams = capsys.readouterr()
        assert isinstance(exit_info.value.code, int)
        return exit_info.value.code, streams.out, streams.err

    return run
