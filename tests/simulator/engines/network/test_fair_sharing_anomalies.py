"""Max-min fairness is not optimal: less contention can increase the makespan.

Both examples are minimal. All integer flow sets were tried, with sizes up to 6 on 2 links and up to
4 on 3 links, starts up to 3 and bandwidths up to 4. Two flows on two links show neither anomaly,
and two flows on three links show none from an earlier start.
"""

import pytest

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork

RTOL = 1e-12


def makespan(flows, bandwidth):
    """Return when the last of the `(start, size, links)` flows ends."""
    clock = Clock()
    network = FluidNetwork(clock, bandwidth)

    def send(start, size, links):
        yield clock.timeout(start)
        yield network.start(links, [size] * len(links))

    for flow in flows:
        clock.process(send(*flow))
    clock.run()
    return clock.now


def test_faster_link_can_increase_the_makespan():
    """Flow a sends 1 B over links 0 and 1, and flow b 2 B over links 1 and 2.

    Links 1 and 2 carry 3 and 2 B/s. With link 0 at 1 B/s, a gets 1 B/s and b 2 B/s, so both end at
    1 s. With link 0 at 2 B/s, each gets half of link 1, or 1.5 B/s. Then a ends at 2/3 s, when b
    has sent 1 B. Link 2 limits b's second byte to 2 B/s, so b ends at 7/6 s.
    """
    flows = [(0.0, 1.0, [0, 1]), (0.0, 2.0, [1, 2])]
    assert makespan(flows, [1.0, 3.0, 2.0]) == pytest.approx(1.0, rel=RTOL)
    assert makespan(flows, [2.0, 3.0, 2.0]) == pytest.approx(7 / 6, rel=RTOL)


def test_earlier_start_can_increase_the_makespan():
    """Flow a uses link 0, b link 1 and c both, with 1 B each on links of 1 B/s.

    c starts at 0 s and b at 1 s. If a also starts at 1 s, c ends at 1 s, and a and b end at 2 s. If
    a starts at 0 s, it halves c's rate. At 1 s, c has half a byte left and now also contends with
    b. At 2 s, a and c end, and b needs another 0.5 s.
    """
    other_flows = [(1.0, 1.0, [1]), (0.0, 1.0, [0, 1])]
    late, early = (1.0, 1.0, [0]), (0.0, 1.0, [0])
    assert makespan([late, *other_flows], [1.0, 1.0]) == pytest.approx(2.0, rel=RTOL)
    assert makespan([early, *other_flows], [1.0, 1.0]) == pytest.approx(2.5, rel=RTOL)
