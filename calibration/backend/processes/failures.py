"""Find the root cause when several ranks fail, and build its error message.

When one rank fails, its peers see closed connections or time out. Those errors are secondary. In
order of priority, the root cause is a rank that was killed, one that raised its own error, or one
that the others timed out waiting for.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rehearsal.calibration.backend.errors import RankError
from rehearsal.units import Seconds

_TIMEOUT_KEYWORDS = ("timed out", "timeout", "timedout")
_DISCONNECT_KEYWORDS = ("gloo", "connection closed", "connection reset", "broken pipe", "nccl")
_DIST_ERROR_NAMES = ("DistBackendError", "DistNetworkError")


class RankFailure(NamedTuple):
    """The error message, traceback or exit code of a rank that failed.

    Fields:
        message: Its error, or its last line of output.
        trace: Its Python traceback.
        exit_code: Set only if it exited without reporting an error.
    """

    message: str
    trace: str = ""
    exit_code: int | None = None

    @property
    def is_timeout(self) -> bool:
        """Whether the rank timed out waiting for a peer."""
        return self.is_secondary and _contains_any(self.message, _TIMEOUT_KEYWORDS)

    @property
    def is_secondary(self) -> bool:
        """Whether the error is only a symptom of another rank's failure."""
        if self.exit_code is not None:
            return False
        mentions_peer = _contains_any(self.message, (*_TIMEOUT_KEYWORDS, *_DISCONNECT_KEYWORDS))
        is_torch_error = self.message.startswith(("RuntimeError", *_DIST_ERROR_NAMES))
        return mentions_peer and is_torch_error


class WorkerExit(NamedTuple):
    """A worker that died while the others continued; the fields are JSON keys.

    Fields:
        how: The cause, such as `was killed by SIGKILL`.
    """

    rank: int
    how: str


def is_peer_disconnect(error: RuntimeError) -> bool:
    """Return whether an error means that the peer process has died."""
    failure = RankFailure(f"{type(error).__name__}: {error}")
    return failure.is_secondary and not failure.is_timeout


def build_root_cause_error(
    failures: Mapping[int, RankFailure],
    progress_by_rank: Mapping[int, str],
    host_names: Sequence[str],
    timeout: Seconds,
) -> RankError:
    """Build the error that names the root cause of a failed run.

    Args:
        failures: By rank, in order of arrival.
        progress_by_rank: Last progress message of each rank that has not answered.
    """
    exited_ranks = [rank for rank, failure in failures.items() if failure.exit_code is not None]
    raising_ranks = [rank for rank, failure in failures.items() if not failure.is_secondary]
    timed_out_ranks = [rank for rank, failure in failures.items() if failure.is_timeout]
    if exited_ranks or raising_ranks:
        return _build_rank_error((exited_ranks or raising_ranks)[0], failures, host_names)
    if timed_out_ranks and progress_by_rank:
        return build_hang_error(
            progress_by_rank, host_names, f"the other ranks timed out after {timeout:g} s"
        )
    return _build_rank_error(min(failures), failures, host_names)


def build_hang_error(
    progress_by_rank: Mapping[int, str], host_names: Sequence[str], reason: str
) -> RankError:
    """Build the error for ranks that do not respond."""
    rank_labels = [f"rank {rank} ({host_names[rank]})" for rank in sorted(progress_by_rank)]
    locations = sorted({location for location in progress_by_rank.values() if location})
    location_note = f" at {' and '.join(locations)}" if locations else ""
    message = f"{', '.join(rank_labels)}: hung{location_note}; {reason}"
    return RankError(message, min(progress_by_rank) if len(progress_by_rank) == 1 else None)


def _build_rank_error(
    rank: int, failures: Mapping[int, RankFailure], host_names: Sequence[str]
) -> RankError:
    failure = failures[rank]
    message = failure.message.splitlines()[0] if failure.message else ""
    if failure.exit_code is not None:
        output_note = f"; last output: {message}" if message else ""
        message = f"{describe_exit(failure.exit_code)}{output_note}"
    elif failure.is_timeout:
        message = f"timed out waiting for another rank: {message}"
    elif failure.is_secondary:
        message = f"lost the connection to another rank: {message}"
    return RankError(f"rank {rank} ({host_names[rank]}): {message}", rank, failure.trace)


def describe_exit(exit_code: int) -> str:
    """Describe a process's exit code in words."""
    if exit_code < 0:
        return f"was killed by {signal.Signals(-exit_code).name}"
    return f"exited with code {exit_code} without reporting an error"


def _contains_any(text: str, keywords: Sequence[str]) -> bool:
    return any(keyword in text.lower() for keyword in keywords)
