"""`make regenerate` says which plans moved, and by how much."""

from tests.golden.summary import join_first, summarize_reports


def make_report(fits="yes", time=2, memory=10, flop=1):
    return [
        f"report: fits {fits}, step_time_s {time}, memory_peak_bytes {memory}",
        f"totals: {flop}",
    ]


def test_summary_counts_moved_plans_and_names_the_largest_changes_and_new_verdicts():
    old = {name: make_report() for name in ("same", "slower", "faster", "hidden", "removed")}
    new = {
        "same": make_report(),
        "slower": make_report(time=2.2),
        "faster": make_report("no", time=1.4),
        "hidden": make_report(flop=2),
        "added": make_report(time=9),
    }
    assert list(summarize_reports(old, new)) == [
        "3 of 4 plans moved.",
        "Time: 2 moved, median 20 %, largest -30 % (faster), +10 % (slower)",
        "Peak memory: none moved",
        "Verdicts that changed: faster (yes -> no)",
    ]


def test_long_lists_are_cut_with_a_count():
    assert join_first(list("abcdefgh")) == "a; b; c; d; e; f; and 2 more"
