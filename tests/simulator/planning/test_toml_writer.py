"""The output of the TOML writer round-trips through `tomllib`."""

import tomllib

from hypothesis import given
from hypothesis import strategies as st

from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml


@given(st.text())
def test_any_text_round_trips_as_key_value_and_comment(text):
    tables = {"a": text, "table": {text: [{"b": 1}, {"b": 2}]}}
    assert tomllib.loads(to_toml(tables, [text], {"a": text})) == tables


def test_matrix_is_written_one_row_per_line():
    text = to_toml({"points": TomlMatrix([(1, 1 / 3), (2e9, 4.0)], ".3g")})
    assert text == "points = [\n  [1, 0.333],\n  [2e+09, 4],\n]\n"
    assert tomllib.loads(text) == {"points": [[1, 0.333], [2e9, 4]]}
