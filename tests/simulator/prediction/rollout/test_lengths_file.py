"""A file of response lengths is read as people and their tools write it, or refused."""

import pytest

from rehearsal.simulator.planning.post_training.response_lengths_file import read_response_lengths


@pytest.fixture
def read(tmp_path):
    def read_text(text):
        path = tmp_path / "lengths.txt"
        path.write_text(text, encoding="utf-8")
        return list(read_response_lengths(str(path)))

    return read_text


@pytest.mark.parametrize(
    "text",
    [
        "1124 727 2445",
        "1124,727,2445",
        "[1124,\n 727,\n 2445]",
        "# savetxt\n1.124000000000000000e+03\n7.270000000000000000e+02\n2.445000000000000000e+03",
        "1124.000\n727.000\n2445.000",
        "1,124\n727\n2,445",
        "1\u202f124\n727\n2\u202f445",
        'response length\n"1,124"\n727\n"2,445"',
        "0\n1124\n727\n2445",
        ",0\n0,1124\n1,727\n2,2445",
        "1\t1124\n2\t727\n3\t2445",
        "   prompt  completion\n0  90  1124\n1  80  727\n2  70  2445",
        "Lengths of run 7\n\nid;prompt_len;response_len\na;9;1124\nb;8;727\nc;7;2445\nSum;24;4296",
        "id,length\na,1124\nb,727\nc,2445\nMedian,1124\nGrand total,4296",
        'length,text\n1124,"# A, b\n9"\n727,"""c"""\n2445,d',
        '"prompt" "response"\n"1" 90 1124\n"2" 80 727\n"3" 70 2445',
        "| id | length |\n|---|---|\n| a | 1124 |\n| b | 727 |\n| c | 2445 |",
        "tokens,reward\n1124,0.5\n727,1\n2445,0",
    ],
)
def test_lists_and_tables_give_the_same_lengths(read, text):
    assert read(text) == [1124, 727, 2445]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1,124 727 2,445", "line 1: 1,124 may be one length or two"),
        ("1,124\n1,739", "may be one length or two"),
        ("727\n1.124", "line 2: '1.124' is not a positive integer"),
        ("727\n2.000", "not a positive integer"),
        ("length\nNaN\n727", "line 2"),
        ("length\n#DIV/0!\n727", "line 2"),
        ("727\n1e999", "line 2"),
        ("id,length\n7,727\n9,1,124", "line 3: 3 values"),
        ("prompt,response\n90,727\n80\n70,300", "line 3"),
        ("a,b\n90,727\n80,300", "named response_length"),
        ("length,count\n100,7\n200,3", "histogram"),
        ("length\n", "no lengths"),
    ],
)
def test_ambiguous_or_invalid_file_is_refused(read, text, message):
    with pytest.raises(ValueError, match=message):
        read(text)


BINS = [(100, 900), (200, 90), (1000, 10)]
COUNT_NAMES = ["n", "Freq", "frequency", "weight", "num", "counts", "total", "size", "Anzahl", "0"]


@pytest.mark.parametrize(
    "text",
    [
        "# Written by dplyr's count().\nlength,n\n100,900\n200,90\n1000,10\n",
        *(f"length,{name}\n" + "".join(f"{a},{b}\n" for a, b in BINS) for name in COUNT_NAMES),
        *("".join(f"{a}{mark}{b}\n" for a, b in BINS) for mark in (",", " ", "\t", ";")),
        "    900 100\n     90 200\n     10 1000",  # from `uniq -c`
        "num_responses,response_length\n90,200\n900,100\n10,1000",
        ",length,how_many\n0,100,900\n1,200,90\n2,1000,10",
        "length,share\n100,0.9\n200,0.09\n1000,0.01",
        "length,p\n200,0.33\n100,0.33\n1000,0.33",
        "length,part\n200,9.5\n100,89.5\n1000,1.0",
        "length,cdf\n100,0.9\n200,0.99\n1000,1.0",
        "length,pdf\n100,0.009\n200,0.0009\n300,0.0001",
        "length,percent\n100,40.5\n200,9.5",
        "length,mean_count\n100,40.5\n200,9.5",
        "length,hits\n100,1\n200,0\n300,1",
        "length,hits,percent\n100,900,90%\n200,90,9%\n1000,10,1%",
        "0,100,900\n1,200,90\n2,1000,10",
        "100 200 900\n200 300 90\n300 400 10",
        "[[100, 900], [200, 90], [1000, 10]]",
        "length\n100 900\n200 90\n1000 10",
    ],
)
def test_histogram_is_refused_under_any_column_name(read, text):
    with pytest.raises(ValueError, match=r"histogram|named response_length"):
        read(text)


@pytest.mark.parametrize("name", ["id", "sample_id", "prompt_length", "input_tokens", "reward"])
def test_sorted_lengths_beside_a_property_of_each_response_are_read(read, name):
    assert read(f"{name},length\n900,100\n90,200\n10,1000") == [100, 200, 1000]


def test_repeated_lengths_cannot_be_a_histogram(read):
    assert read("length,turns\n100,2\n100,3\n200,1") == [100, 100, 200]


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("advantage", [0.52, -1.3, 0.18, -0.41, 1.01]),
        ("delta", [3, -1, 2, 5, 4]),
        ("weight", [0.5, -1, 2, 5, 4]),
        ("logprob", [-0.1, -0.2, -0.3, -0.4, -0.5]),
        ("seconds", [4.1, 0.9, 10.3, 2.8, 6.5]),
        ("finish_reason", ["stop", "stop", "length", "stop", "stop"]),
    ],
)
@pytest.mark.parametrize("lengths", [[412, 96, 1033, 287, 655], [96, 287, 412, 655, 1033]])
def test_lengths_beside_a_column_that_cannot_count_are_read(read, name, values, lengths):
    rows = [("response_length", name), *zip(lengths, values, strict=True)]
    assert read("\n".join(f"{length},{value}" for length, value in rows)) == lengths
    assert read("\n".join(f"{value},{length}" for length, value in rows)) == lengths


@pytest.mark.parametrize("values", [(1, 0, 1), (0.002, 0.01, 0.004)])
def test_unsorted_lengths_beside_flags_or_small_fractions_are_read(read, values):
    assert read("length,x\n412,{}\n96,{}\n1033,{}".format(*values)) == [412, 96, 1033]
