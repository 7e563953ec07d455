"""Only the results and the rank list of an nccl-tests log need numbers of a usual length."""

import re

import pytest

from rehearsal import PlanError
from tests.calibration.nccl_tests.test_nccl_tests import fit_log_text

DIGITS = "7" * 60
RANKS = "".join(
    f"#  Rank {k} Group 0 Pid 100 on node{k // 4} device {k % 4} [0x00] NVIDIA GH200 120GB\n"
    for k in range(16)
)
LOG = f"""\
# Collective test starting: all_reduce_perf
{RANKS}\
  2147483648   536870912  float  sum  -1  44866.2  47.86  89.75  0  44866.2  47.86  89.75  0
  4294967296  1073741824  float  sum  -1  89606.9  47.93  89.87  0  89606.9  47.93  89.87  0
"""


def fit(folder, text):
    return fit_log_text(folder, text, ["link=slingshot-200"])[1]


def test_log_with_masks_and_ids_is_fitted(tmp_path):
    start = f"+ srun --cpu-bind=mask_cpu:0xff,0x{'f' * 18}{'0' * 54} ./test\njob {'9' * 5000}\n"
    report = fit(tmp_path, start + LOG.replace("node", f"{DIGITS}-"))
    rate = re.search(r"between nodes: ([\d.]+) GB/s", report)
    assert float(rate[1]) == pytest.approx(90, rel=0.05)


@pytest.mark.parametrize(
    ("number", "line"), [("4294967296", 19), ("89606.9", 19), ("(?<=Rank )3", 5)]
)
def test_long_number_that_is_used_is_refused(tmp_path, number, line):
    with pytest.raises(PlanError, match=rf":{line}:\d+:.* 60 digits"):
        fit(tmp_path, re.sub(number, DIGITS, LOG))
