"""Run TCP flows between emulated hosts and measure their completion times."""

from __future__ import annotations

import json
import selectors
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.backend.emulated_network.errors import EmulationError
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork, require_pipe
from rehearsal.units import Seconds

_AGENT_SCRIPT = Path(__file__).with_name("flow_agent.py")
_PORT = 29_500
_START_DELAY: Seconds = 0.05  # gives all agents time to receive the start time


class Flow(NamedTuple):
    """A transfer from one host to another.

    Fields:
        size: Payload [B].
        start_time: Relative to the start of the experiment [s].
    """

    sender: int
    receiver: int
    size: int
    start_time: Seconds = 0.0


def run_flows(
    network: EmulatedNetwork, flows: Sequence[Flow], *, timeout: Seconds = 60.0
) -> list[Seconds]:
    """Run flows between distinct hosts concurrently and return the completion time of each [s].

    Connection setup is not timed. `timeout` covers all flows together and must be at least 1 s.

    Raises:
        EmulationError: A flow did not complete.
    """
    hosts = sorted({host for flow in flows for host in flow[:2]})
    agents = {host: _start_agent(network, host) for host in hosts}
    try:
        # Each round ends when all agents have replied: they listen, then connect, then send.
        for host, agent in agents.items():
            _send_line(agent, json.dumps(_build_agent_task(network, flows, host, timeout)))
        _gather_responses(network, agents)
        for agent in agents.values():
            _send_line(agent, "connect")
        _gather_responses(network, agents)
        # All emulated hosts share this machine's clock, so they can start at the same time.
        start_time = time.monotonic() + _START_DELAY
        for agent in agents.values():
            _send_line(agent, repr(start_time))
        end_times = {
            int(flow_id): end_time
            for response in _gather_responses(network, agents)
            for flow_id, end_time in response.items()
        }
    finally:
        for agent in agents.values():
            agent.kill()
            agent.communicate()
    lost_flows = [flow for flow_id, flow in enumerate(flows) if flow_id not in end_times]
    if lost_flows:
        first_lost_flow = lost_flows[0]
        raise EmulationError(
            f"{len(lost_flows)} of {len(flows)} flows did not arrive; the first is from"
            f" host {first_lost_flow.sender} to host"
            f" {first_lost_flow.receiver}{_format_down_links(network)}"
        )
    return [end_times[flow_id] - flow.start_time for flow_id, flow in enumerate(flows)]


def _start_agent(network: EmulatedNetwork, host: int) -> subprocess.Popen[str]:
    # The agent needs only the standard library, so skip site-packages to start faster.
    argv = [sys.executable, "-I", "-S", str(_AGENT_SCRIPT)]
    pipe = subprocess.PIPE
    return network.run(host, argv, text=True, stdin=pipe, stdout=pipe)


def _build_agent_task(
    network: EmulatedNetwork, flows: Sequence[Flow], host: int, timeout: Seconds
) -> dict[str, Any]:
    return {
        "address": network.address(host),
        "port": _PORT,
        "limit": timeout,
        "send": [
            (flow_id, network.address(flow.receiver), flow.size, flow.start_time)
            for flow_id, flow in enumerate(flows)
            if flow.sender == host
        ],
        "receive": [
            (flow_id, flow.size) for flow_id, flow in enumerate(flows) if flow.receiver == host
        ],
    }


def _send_line(agent: subprocess.Popen[str], line: str) -> None:
    file = require_pipe(agent.stdin)
    with suppress(BrokenPipeError):  # the missing response is reported instead
        file.write(line + "\n")
        file.flush()


def _gather_responses(
    network: EmulatedNetwork, agents: dict[int, subprocess.Popen[str]]
) -> list[Any]:
    """Return one response from each host's traffic generator, in order of arrival.

    Raises:
        EmulationError: An agent reports a broken flow or exits without a response.
    """
    responses = []
    with selectors.DefaultSelector() as selector:
        for host, agent in agents.items():
            selector.register(require_pipe(agent.stdout), selectors.EVENT_READ, host)
        while selector.get_map():
            for selector_key, _ in selector.select():
                selector.unregister(selector_key.fileobj)
                line = require_pipe(agents[selector_key.data].stdout).readline()
                response = json.loads(line or '{"error": "timed out"}')
                if isinstance(response, dict) and "error" in response:
                    raise EmulationError(
                        f"traffic on host {selector_key.data} stopped: {response['error']}"
                        f"{_format_down_links(network)}"
                    )
                responses.append(response)
    return responses


def _format_down_links(network: EmulatedNetwork) -> str:
    """Return an error suffix that lists the disconnected links, if any."""
    description = network.describe_down_links()
    return description and f"; {description}"
