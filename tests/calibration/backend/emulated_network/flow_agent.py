"""Traffic generator of one host: sends and receives fixed-size TCP flows.

Runs as a standalone script, driven over stdin. It reads a JSON task and replies `ready` once it
listens. After the next line it connects its flows and replies `joined`. It then reads the start
time, runs the flows and replies with the completion time of each incoming one. All hosts share one
clock.
"""

import argparse
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import TypeVar

FLOW_ID_BYTES = 8  # sent first on every connection
CHUNK_BYTES = 65_536  # per socket call


T = TypeVar("T")


def call_or_exit(socket_fn: Callable[..., T], *arguments: object) -> T:
    """Call a socket function. On failure, report the error and exit."""
    try:
        return socket_fn(*arguments)
    except OSError as error:
        reply({"error": error.strerror})
        # `sys.exit` would end only this thread.
        os._exit(1)


def send(connection: socket.socket, size: int, start_time: float) -> None:
    """Wait until `start_time`, then send `size` bytes."""
    time.sleep(max(start_time - time.monotonic(), 0.0))
    data = bytes(CHUNK_BYTES)
    remaining = size
    while remaining > 0:
        remaining -= call_or_exit(connection.send, data[:remaining])


def receive(
    connection: socket.socket, flow_id: int, size: int, end_times: dict[int, float]
) -> None:
    """Receive `size` bytes and record when the last one arrived."""
    remaining = size
    buffer = bytearray(CHUNK_BYTES)
    while remaining > 0:
        num_received = call_or_exit(connection.recv_into, buffer, min(remaining, CHUNK_BYTES))
        if not num_received:
            return
        remaining -= num_received
    end_times[flow_id] = time.monotonic()


def accept(server: socket.socket, num_flows: int) -> dict[int, socket.socket]:
    """Accept the incoming connections and return them by flow ID."""
    connections = {}
    for _ in range(num_flows):
        connection, _ = server.accept()
        connections[int.from_bytes(connection.recv(FLOW_ID_BYTES, socket.MSG_WAITALL))] = connection
    return connections


def connect(address: str, port: int, flow_id: int) -> socket.socket:
    """Open the connection of an outgoing flow."""
    connection = call_or_exit(socket.create_connection, (address, port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(flow_id.to_bytes(FLOW_ID_BYTES))
    return connection


def reply(response: object) -> None:
    """Write one JSON response to stdout."""
    sys.stdout.write(json.dumps(response) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Run this host's side of one traffic experiment."""
    task = json.loads(sys.stdin.readline())
    # SIGALRM kills the agent at the timeout; `run_flows` reports the missing response.
    signal.alarm(int(task["limit"]))
    num_incoming = len(task["receive"])
    server = socket.create_server((task["address"], task["port"]), backlog=num_incoming + 1)
    reply("ready")
    sys.stdin.readline()
    incoming: dict[int, socket.socket] = {}
    accept_thread = threading.Thread(target=lambda: incoming.update(accept(server, num_incoming)))
    accept_thread.start()
    outgoing = [connect(address, task["port"], flow_id) for flow_id, address, _, _ in task["send"]]
    accept_thread.join()
    reply("joined")
    start_time = float(sys.stdin.readline())
    end_times: dict[int, float] = {}
    threads = [
        threading.Thread(target=receive, args=(incoming[flow_id], flow_id, size, end_times))
        for flow_id, size in task["receive"]
    ]
    threads += [
        threading.Thread(target=send, args=(connection, size, start_time + start_delay))
        for connection, (_, _, size, start_delay) in zip(outgoing, task["send"], strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    reply({flow_id: end_time - start_time for flow_id, end_time in end_times.items()})


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    main()
