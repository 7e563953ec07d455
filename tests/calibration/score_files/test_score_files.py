"""Parsing score files, and the error messages for invalid ones."""

import pytest

from rehearsal.calibration.score_files.parser import read_score_file, read_score_files
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.errors import PlanError

PLAN = """
[plan.model]
family = "mlp"
widths = [784, 512, 10]

[plan.batch]
global = 64
micro = 64

[plan.cluster]
device = "a100-sxm4-80gb"
"""
ROW = """
[[row]]
id = "a"
measured = { step_time_s = 1.5 }
"""
PLAN_WITH_CSV = 'table = "rows.csv"\n' + PLAN
COLUMNS = """
[columns]
batch = "batch.global"
micro = "batch.micro"
time_ms = { to = "measured.step_time_s", scale = 0.001 }
"""
CSV = "batch,micro,time_ms,unused\n64,64,2,x\n128,64,4,x\n256,64,8,x\n"


@pytest.fixture
def write_score_file(tmp_path):
    """Return a function that writes a score file and its CSV, and returns the path."""

    def writer(text, table=None, name="rows.csv"):
        path = tmp_path / "score.toml"
        path.write_text(text, encoding="utf-8")
        if table is not None:
            content = table if isinstance(table, bytes) else table.encode()
            (tmp_path / name).write_bytes(content)
        return path

    return writer


def read_error(path, reader=read_score_file):
    with pytest.raises(PlanError) as error:
        reader(path)
    return str(error.value)


# -- valid files


@pytest.mark.parametrize("cell", ["9", "9 ms", "9ms", "0.9e1 ms"])
def test_a_unit_in_a_cell_is_not_scaled_again(write_score_file, cell):
    csv_text = f"batch,micro,time_ms\n64,64,{cell}\n"
    (row,) = read_score_file(write_score_file(PLAN_WITH_CSV + COLUMNS, csv_text)).rows
    assert row.measured == {"step_time_s": pytest.approx(0.009)}


def test_a_unit_that_contradicts_the_scale_is_rejected(write_score_file):
    error_text = read_error(
        write_score_file(PLAN_WITH_CSV + COLUMNS, "batch,micro,time_ms\n64,64,9 s\n")
    )
    assert "rows.csv:2" in error_text
    assert "has a unit, but its column also has scale = 0.001" in error_text


def test_scaled_csv_column_accepts_thousands_separators_and_rejects_nan_and_inf(write_score_file):
    text = PLAN_WITH_CSV + COLUMNS.replace('"batch.global"', '{to="batch.global", scale=2}')
    (row,) = read_score_file(write_score_file(text, 'batch,micro,time_ms\n"1,024",64,9\n')).rows
    assert row.overrides["batch.global"] == 2048
    for cell in ("nan", "inf"):
        csv_text = f"batch,micro,time_ms\n{cell},64,9\n"
        assert "must be a number" in read_error(write_score_file(text, csv_text))


def test_toml_rows_are_parsed_with_overrides_measurements_and_location(write_score_file):
    file = read_score_file(
        write_score_file(
            PLAN
            + """
[meta]
title = "Two rows"
quantity = "samples_per_s"

[[row]]
id = "a"
set = { "batch.micro" = 32, batch.global = 128 }
measured = { step_time_s = "1.5 ms", samples_per_s = 10 }
fit = true
note = "a remark"

[[row]]
measured = { speedup = 2.0, relative_to = "a" }
"""
        )
    )
    assert (file.title, file.quantity) == ("Two rows", "samples_per_s")
    first_row, second_row = file.rows
    assert first_row.overrides == {"batch.micro": 32, "batch.global": 128}
    assert first_row.measured == {"step_time_s": 0.0015, "samples_per_s": 10.0}
    assert first_row.is_fit
    assert (second_row.id, second_row.relative_to, second_row.is_fit) == ("row 2", "a", False)
    assert second_row.location.endswith("score.toml:24:1")


def test_csv_rows_are_parsed_with_ids_overrides_scaled_times_and_location(write_score_file):
    file = read_score_file(write_score_file("fit_every = 2\n" + PLAN_WITH_CSV + COLUMNS, CSV))
    assert [row.id for row in file.rows] == ["line 2", "line 3", "line 4"]
    assert [row.is_fit for row in file.rows] == [True, False, True]
    assert [row.measured["step_time_s"] for row in file.rows] == [0.002, 0.004, 0.008]
    assert file.rows[1].overrides == {"batch.global": 128, "batch.micro": 64}
    assert file.rows[1].location.endswith("rows.csv:3:1")


def test_ids_may_be_numbers_including_zero(write_score_file):
    rows = "[[row]]\nid = 0\nmeasured.step_time_s = 1\noutcome = 'slow'\n"
    rows += "[[row]]\nid = 1.5\nmeasured.speedup = 2\nrelative_to = 0\n"
    file = read_score_file(write_score_file(PLAN + rows))
    assert [(row.id, row.relative_to) for row in file.rows] == [("0", ""), ("1.5", "0")]


def test_fit_rows_indices_are_zero_based(write_score_file):
    file = read_score_file(write_score_file("fit_rows = [1]\n" + PLAN_WITH_CSV + COLUMNS, CSV))
    assert [row.is_fit for row in file.rows] == [False, True, False]


def test_derived_keys_and_id_column_are_parsed(write_score_file):
    text = PLAN_WITH_CSV + (
        '[columns]\nname = "id"\ntime = "measured.step_time_s"\n'
        '[derived]\n"cluster.nodes" = { from = "gpus", divide_by = 8 }\n'
        '"batch.global" = { from = "gpus", multiply_by = 4 }\n'
    )
    file = read_score_file(write_score_file(text, "name,gpus,time\nbig,64,2 s\nodd,12,2\n"))
    big, odd = file.rows
    assert (big.id, big.overrides) == ("big", {"cluster.nodes": 8, "batch.global": 256})
    assert odd.overrides["cluster.nodes"] == 1.5


def test_empty_csv_cell_does_not_override_the_base_plan(write_score_file):
    csv_text = CSV.replace("128,64,4", "128,,4")
    file = read_score_file(write_score_file(PLAN_WITH_CSV + COLUMNS, csv_text))
    assert file.rows[1].overrides == {"batch.global": 128}


def test_csv_cells_of_secondary_measurements_may_be_empty(write_score_file):
    meta = '[meta]\nquantity = "step_time_s"\n'
    columns = COLUMNS + 'unused = "measured.memory_peak_bytes"\n'
    csv_text = CSV.replace("2,x", "2,3 GB").replace(",x", ",")
    first_row, *other_rows = read_score_file(
        write_score_file(PLAN_WITH_CSV + meta + columns, csv_text)
    ).rows
    assert first_row.measured == {"step_time_s": 0.002, "memory_peak_bytes": 3e9}
    assert all(row.measured.keys() == {"step_time_s"} for row in other_rows)


def test_csv_with_bom_and_crlf_is_parsed(write_score_file):
    csv_bytes = ("\ufeff" + CSV.replace("\n", "\r\n")).encode()
    assert len(read_score_file(write_score_file(PLAN_WITH_CSV + COLUMNS, csv_bytes)).rows) == 3


def test_baseline_mape_is_parsed_from_a_fraction_a_percentage_or_a_toml_table(write_score_file):
    text = PLAN + (
        '[baselines]\nplain = 0.25\n"in percent" = "14.7 %"\n'
        '[baselines.long]\nmape = 0.5\nrows = 9\nsource = "table 1"\n' + ROW
    )
    as_fraction, as_percent, as_table = read_score_file(write_score_file(text)).baselines
    assert (as_fraction.mape, as_percent.mape) == (0.25, pytest.approx(0.147))
    assert (as_table.mape, as_table.num_rows, as_table.source) == (0.5, 9, "table 1")


def test_folders_and_glob_patterns_are_expanded(write_score_file):
    path = write_score_file(PLAN + ROW)
    assert len(read_score_files([path.parent])) == 1
    assert len(read_score_files([path.parent / "sc*.toml"])) == 1


# -- error messages


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("colums = 3\n" + PLAN + ROW, 1, "colums: unknown key 'colums'; did you mean"),
        (PLAN, 1, "there are no rows; add [[row]], or table = FILE"),
        (ROW, 1, "plan: the table is missing"),
        (PLAN + ROW + "fitt = true\n", 16, "row.fitt: unknown key 'fitt'"),
        (PLAN + "[[row]]\nid = 'a'\n", 13, "row.measured: is missing"),
        (
            PLAN + ROW + 'set = { "batch.macro" = 3 }\n',
            16,
            "row.set.batch.macro: 'batch.macro' is not a plan key; did you mean",
        ),
        (
            PLAN + "[[row]]\nmeasured = { steptime = 1 }\n",
            13,
            "row.measured.steptime: 'steptime' is not a predicted quantity",
        ),
        (
            PLAN + '[[row]]\nmeasured = { step_time_s = "3 furlongs" }\n',
            13,
            "'3 furlongs' has the unknown unit 'furlongs'",
        ),
        (
            PLAN + '[[row]]\nmeasured = { step_time_s = "3 GB" }\n',
            13,
            "'3 GB' is a data size, expected a time",
        ),
        (PLAN + "[[row]]\nmeasured = { step_time_s = 0 }\n", 13, "must be positive"),
        (PLAN + "[[row]]\nmeasured = { speedup = 2 }\n", 12, "relative_to"),
        (PLAN + ROW + ROW, 17, "id: 'a' is used by two rows"),
        (PLAN + "[baselines]\nx = 14.73\n" + ROW, 13, "write 0.1473, or '14.73 %'"),
        (PLAN + '[baselines.x]\ncompute = "constant-mfu"\n' + ROW, 12, "needs rows to fit on"),
        ("fit_every = 3\n" + PLAN + ROW, 1, "only applies to a CSV `table`"),
        ("[plan\n", 1, "syntax"),
    ],
)
def test_score_file_errors_include_file_name_and_line(write_score_file, text, line, message):
    path = write_score_file(text)
    error_text = read_error(path)
    assert message in error_text
    assert f"{path}:{line}:" in error_text


@pytest.mark.parametrize(
    ("text", "table", "message"),
    [
        (PLAN_WITH_CSV + COLUMNS, None, "rows.csv:1:1: table: cannot be read"),
        (PLAN_WITH_CSV + COLUMNS, "", "rows.csv:1:1: table: is empty"),
        (PLAN_WITH_CSV + COLUMNS, b"\xe9", "rows.csv:1:1: table: is not UTF-8"),
        (PLAN_WITH_CSV + COLUMNS, "a,a\n1,2\n", "rows.csv:1:1: table: duplicate column 'a'"),
        (PLAN_WITH_CSV + COLUMNS, 'batch,micro,time_ms\n1,"2,3\n', "is not valid CSV"),
        (
            PLAN_WITH_CSV + COLUMNS,
            CSV + "1,2\n",
            "rows.csv:5:1: table: has 2 cells, but the header has 4",
        ),
        (
            PLAN_WITH_CSV + COLUMNS.replace("time_ms", "time"),
            CSV,
            "score.toml:17:1: columns.time: rows.csv has no column 'time'; did you",
        ),
        (
            PLAN_WITH_CSV + COLUMNS.replace("batch.global", "batch.globe"),
            CSV,
            "score.toml:15:1: columns.batch: 'batch.globe' is not a plan key",
        ),
        (
            PLAN_WITH_CSV + COLUMNS.replace("scale", "factor"),
            CSV,
            "columns.time_ms.factor: unknown key 'factor'",
        ),
        (PLAN_WITH_CSV + '[columns]\nbatch = "batch.global"\n', CSV, "no column is mapped"),
        (
            PLAN_WITH_CSV + COLUMNS,
            CSV.replace("128,64,4", "128,64,fast"),
            "rows.csv:3:1: time_ms: 'fast' does not begin with a number",
        ),
        (
            PLAN_WITH_CSV + COLUMNS,
            CSV.replace("128,64,4", "128,64,"),
            "rows.csv:3:1: time_ms: is empty",
        ),
        ("fit_rows = [7]\n" + PLAN_WITH_CSV + COLUMNS, CSV, "row 7 does not exist"),
        (
            PLAN_WITH_CSV + COLUMNS + '[derived]\n"cluster.nodes" = { from = "gpu" }\n',
            CSV,
            "needs a source column and exactly one factor",
        ),
    ],
)
def test_malformed_csv_or_column_mapping_gives_a_specific_error_message(
    write_score_file, text, table, message
):
    assert message in read_error(write_score_file(text, table))


@pytest.mark.parametrize(
    ("text", "key", "line"),
    [
        (PLAN + ROW + "fit = 'yes'", "row.fit", 16),
        (PLAN + ROW + "set = 3", "row.set", 16),
        (PLAN + ROW + "[baselines.x]\nrows = 3", "baselines.x.mape", 16),
        (PLAN + ROW + "[baselines.x]\ncompute = 'mean'", "baselines.x.compute", 17),
        (PLAN + ROW + "[bounds]\nmedian = -1", "bounds.median", 17),
        ("row = 3" + PLAN, "row", 1),
        ("table = 3" + PLAN + COLUMNS, "table", 1),
        ("fit_every = 0\n" + PLAN_WITH_CSV + COLUMNS, "fit_every", 1),
        ("fit_rows = ['a']\n" + PLAN_WITH_CSV + COLUMNS, "fit_rows", 1),
        ("fit_every = 2\nfit_rows = [0]\n" + PLAN_WITH_CSV + COLUMNS, "fit_rows", 2),
        (PLAN_WITH_CSV + COLUMNS + "unused = 3", "columns.unused", 18),
        (PLAN_WITH_CSV + COLUMNS.replace("0.001", "0"), "columns.time_ms.scale", 17),
        (
            PLAN_WITH_CSV + COLUMNS + "[derived]\nnodes = { divide_by = 8 }",
            "derived.nodes.from",
            19,
        ),
    ],
)
def test_invalid_value_is_one_error_with_its_key_and_line(write_score_file, text, key, line):
    with pytest.raises(PlanError) as error:
        read_score_file(write_score_file(text, CSV))
    assert [(issue.key, issue.line) for issue in error.value.faults] == [(key, line)]
    assert error.value.exit_code == 2


def test_a_plan_is_rejected_as_a_score_file(write_score_file):
    assert "is a plan, not a score file" in read_error(write_score_file(PLAN.replace("plan.", "")))


def test_missing_and_empty_files_are_reported(write_score_file, tmp_path):
    assert "does not exist" in read_error(tmp_path / "none.toml")
    assert "a score file needs [plan] and rows" in read_error(write_score_file(" "))


def test_errors_of_all_files_are_reported_together(write_score_file, tmp_path):
    write_score_file(PLAN)
    (tmp_path / "other.toml").write_text("[plan\n", encoding="utf-8")
    error_text = read_error([tmp_path], score_files)
    assert f"{tmp_path / 'other.toml'}:1:" in error_text
    assert f"{tmp_path / 'score.toml'}:1:" in error_text


def test_base_plan_error_points_to_its_line(write_score_file):
    path = write_score_file(PLAN.replace("a100-sxm4-80gb", "a1000") + ROW)
    error_text = read_error([path], score_files)
    assert f"{path}:11:1: plan.cluster.device: unknown device 'a1000'" in error_text
