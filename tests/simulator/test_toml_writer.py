"""What the TOML writer writes, `tomllib` reads back."""

import tomllib

from hypothesis import given
from hypothesis import strategies as st

from rehearsal.simulator.planning.text.dumping import Matrix, to_toml


@given(st.text())
def test_any_text_is_safe_as_key_value_and_comment(text):
    tables = {"a": text, "table": {text: [{"b": 1}, {"b": 2}]}}
    assert tomllib.loads(to_toml(tables, [text], {"a": text})) == tables


def test_a_matrix_has_one_row_per_line():
    text = to_toml({"points": Matrix([(1, 1 / 3), (2e9, 4.0)], ".3g")})
    assert text == "points = [\n  [1, 0.333],\n  [2e+09, 4],\n]\n"
    assert tomllib.loads(text) == {"points": [[1, 0.333], [2e9, 4]]}
