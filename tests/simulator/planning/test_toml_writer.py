"""The output of the TOML writer round-trips through `tomllib`."""

import tomllib

from hypothesis import given
from hypothesis import strategies as st

from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, TomlRows, to_toml, toml_value


@given(st.text())
def test_any_text_round_trips_as_key_value_and_comment(text):
    tables = {"a": text, "table": {text: [{"b": 1}, {"b": 2}]}}
    assert tomllib.loads(to_toml(tables, [text], {"a": text})) == tables
    assert tomllib.loads(f"tables = {toml_value(tables)}") == {"tables": tables}


def test_rows_of_tables_are_written_one_per_line():
    rows = [{"key": "a", "value": [1, 2]}, {"key": "b", "value": {"c": True}}]
    text = to_toml({"rows": TomlRows(rows)})
    assert text.splitlines()[1] == '    {key = "a", value = [1, 2]},'
    assert tomllib.loads(text) == {"rows": rows}


def test_matrix_is_written_one_row_per_line():
    text = to_toml({"points": TomlMatrix([(1, 1 / 3), (2e9, 4.0)], ".3g")})
    assert text == "points = [\n    [1, 0.333],\n    [2e+09, 4],\n]\n"
    assert tomllib.loads(text) == {"points": [[1, 0.333], [2e9, 4]]}
