"""`simulate calibrate` opens no port to other machines."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from ipaddress import ip_address

import pytest

pytest.importorskip("torch.distributed")
psutil = pytest.importorskip("psutil")

from rehearsal.calibration.machine.link_benchmark import (  # noqa: E402
    PATTERNS,
    LinkBenchmarkOptions,
    benchmark_links,
)


def listening_addresses():
    """Return the addresses on which this process and its children listen."""
    addresses, this_process = set(), psutil.Process()
    for process in (this_process, *this_process.children(recursive=True)):
        with suppress(psutil.Error):
            sockets = process.net_connections("tcp")
            addresses |= {
                connection.laddr
                for connection in sockets
                if connection.status == psutil.CONN_LISTEN
            }
    return addresses


def test_link_calibration_listens_only_on_loopback():
    initial_addresses, new_addresses = listening_addresses(), set()
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(benchmark_links, "cpu", LinkBenchmarkOptions((2**22,)))
        while wait([future], timeout=0.05).not_done:
            new_addresses |= listening_addresses() - initial_addresses
    assert [row.pattern for row in future.result().timings] == list(PATTERNS)
    assert new_addresses, "gloo listens while the ranks exchange"
    assert all(ip_address(address.ip).is_loopback for address in new_addresses), new_addresses
