"""The comparison of a notebook's outputs finds stale text, and ignores what a machine changes."""

import pytest

from tests.notebooks.stored_outputs import MEASURED_TAG, assert_outputs_are_current


def make_cell(*outputs, tags=()):
    return {"metadata": {"tags": [*tags]}, "outputs": [*outputs]}


def printed(text):
    return make_cell({"name": "stdout", "text": text})


def shown(media_type, content):
    return make_cell({"data": {media_type: content}})


def run_table(full_size, measured):
    html = (
        f"<table><tr><th>verdict</th><td>the run took {measured}</td></tr></table>"
        "<table><thead><tr><th>plan</th><th>full size</th><th>measured</th></tr></thead>"
        f"<tr><td>ring</td><td>{full_size}</td><td>{measured}</td></tr></table>"
    )
    return make_cell({"data": {"text/html": html}}, tags=[MEASURED_TAG])


STALE = {
    "printed text": (printed("7 nodes\n"), printed("8 nodes\n")),
    "result": (shown("text/plain", "34.8 s"), shown("text/plain", "34.9 s")),
    "table": (shown("text/html", "<td>16 V100</td>"), shown("text/html", "<td>32 V100</td>")),
    "missing plot": (make_cell(), shown("image/png", "AAAA")),
    "prediction of a run": (run_table("2.94 s", "1.16 s"), run_table("3.10 s", "1.16 s")),
}
CURRENT = {
    "equal text": (printed("7 nodes\n"), printed("7 nodes\n")),
    "other pixels": (shown("image/png", "AAAA"), shown("image/png", "BBBB")),
    "other measured time": (run_table("2.94 s", "1.16 s"), run_table("2.94 s", "1.31 s")),
    "skipped run": (run_table("2.94 s", "1.16 s"), printed("Skipped the run: no namespaces\n")),
}


@pytest.mark.parametrize("name", STALE)
def test_stale_output_fails_and_names_its_cell_and_the_remedy(name):
    stored, fresh = STALE[name]
    with pytest.raises(AssertionError, match=r"(?s)run `make notebooks`.*cell 2, stored"):
        assert_outputs_are_current([make_cell(), stored], [make_cell(), fresh])


@pytest.mark.parametrize("name", CURRENT)
def test_current_output_passes(name):
    stored, fresh = CURRENT[name]
    assert_outputs_are_current([stored], [fresh])
