"""What import and export agree on besides option names, which the library records hold."""

from __future__ import annotations

from collections.abc import Mapping

NCCL_DISABLE_VARIABLES: Mapping[str, tuple[str, str]] = {
    "cluster.peer_to_peer": ("NCCL_P2P_DISABLE", "1"),
    "cluster.nvls": ("NCCL_NVLS_ENABLE", "0"),
}
"""The environment variable and value that correspond to setting a key to false."""

NCCL_QUEUE_PAIRS_VARIABLE = "NCCL_IB_QPS_PER_CONNECTION"
SOCKETS_KEY = "cluster.network.sockets"
NCCL_SOCKET_VARIABLES = ("NCCL_SOCKET_NTHREADS", "NCCL_NSOCKS_PERTHREAD")
"""The threads of a TCP connection and the sockets of each, whose product is that key."""

DEEPSPEED_COMMENT_KEY = "_comment"
"""JSON has no comments, and DeepSpeed ignores unknown top-level keys."""

ASSUMED_KEYS_HEADER = "The prediction also assumes these settings, which this file does not apply:"
"""In an exported file, the comment above the plan keys that no option states."""

UNSET_VALUE = "(unset)"
"""Under that comment, the value of a key that the file's job sets, but the plan does not."""
