"""The shell interpreter expands scripts as Bash does, and executes nothing."""

import shutil
import subprocess
from contextlib import suppress

import pytest

from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellLimitError,
    display_text,
    is_unknown,
    positional_variables,
)
from rehearsal.simulator.interop.importing.shell.interpreter import interpret_script

SCRIPT = r"""
#!/bin/bash
# A comment with a "quote
TP=${TP:-4}; PP=$((2 * TP))   # eight
NAME="a b"
ARGS=(
    --tensor $TP   # of a node
    # --left-out 1
    --name "$NAME"
)
ARGS+=(--half $((TP / 3)) "--one 1")
LONG=" \
    --layers ${LAYERS:-24} \
    --pipeline $PP "
if [ "$TP" -eq 2 ]; then LONG="$LONG --two"
elif [[ $NAME == a* && -z "$UNSET" ]]; then LONG="$LONG --matched"
else LONG="$LONG --else"; fi
case $PP in
    4) KIND=four ;;
    8|16) KIND=eight ;;
    *) KIND=other ;;
esac
for SIZE in small large; do FIRST=$SIZE; break; done
[ -n "$UNSET" ] && KIND=wrong
start() { echo --kind $KIND $1; }
while [ $# -gt 0 ]; do shift; done
cat <<EOT > config.json
{"size": "$FIRST"}
EOT
echo run "${ARGS[@]}" $LONG 'single $TP' > log.txt 2>&1
start now
"""


@pytest.fixture(scope="module")
def has_recent_bash():
    """Whether Bash has `declare -g` and negative indices, unlike the version 3.2 of macOS."""
    if not shutil.which("bash"):
        return False
    return subprocess.call(["bash", "-c", "((BASH_VERSINFO >= 5))"]) == 0


def test_shell_interpreter_expands_commands_as_bash_does(tmp_path):
    trace = interpret_script(SCRIPT)
    command_lines = [" ".join(command[1:]) for command in trace.commands]
    expected_output = [line for line in command_lines if line.startswith(("run", "--kind"))]
    assert expected_output == [
        (
            "run --tensor 4 --name a b --half 1 --one 1 --layers 24 --pipeline 8"
            " --matched single $TP"
        ),
        "--kind eight now",
    ]
    assert trace.contexts[-1].written_files["config.json"] == '{"size": "small"}\n'
    if bash := shutil.which("bash"):
        text = SCRIPT.replace("> log.txt 2>&1", "")
        process = subprocess.run(
            [bash, "-c", text], capture_output=True, text=True, cwd=tmp_path, check=True
        )
        assert process.stdout.splitlines() == expected_output


@pytest.mark.parametrize(
    "text",
    [
        "touch {file}",
        "A=$(touch {file}); echo `touch {file}`",
        "eval 'touch {file}'; bash -c 'touch {file}'",
        "A=$(( $(touch {file}; echo 1) + 1 ))",
    ],
)
def test_shell_interpreter_never_executes_the_scripts_commands(tmp_path, text):
    file = tmp_path / "made"
    interpret_script(text.format(file=file))
    assert not file.exists()


def test_unresolved_shell_values_are_displayed_as_the_script_writes_them():
    (command,) = interpret_script("echo --nodes $(hostname | wc -l) --size $N").commands
    words = [display_text(word) for word in command]
    assert words == ["echo", "--nodes", "$(hostname | wc -l)", "--size", "$N"]


@pytest.mark.parametrize(
    "text",
    [
        "A=xxxxxxxxxx\n" + "A=$A$A\n" * 40,
        "f() { f; f; }; f",
        "A=" + "${A:-" * 500 + "}" * 500,
        "(" * 5000,
        "if " * 300,
        "A=$((9**9**9)); echo ${A",
        "echo 'no end",
        "cat <<EOT",
    ],
)
def test_shell_interpreter_terminates_on_recursive_or_malformed_scripts(text):
    with suppress(ShellLimitError):
        assert interpret_script(text)


def test_shift_loop_consumes_positional_arguments():
    text = """
    SIZE=$1; REST=""; shift
    while [[ $# -gt 0 ]]; do
        case $1 in
            --nodes) NODES="$2"; shift 2 ;;
            *) REST="$REST $1"; shift ;;
        esac
    done
    echo $SIZE $NODES $REST $#
    """
    variables = positional_variables(["7B", "a", "--nodes", "4", "b"])
    (command,) = interpret_script(text, variables).commands
    assert command == ["echo", "7B", "4", "a", "b", "0"]


@pytest.mark.parametrize("expression", ["1 in 2", "1 is 1"])
def test_python_operators_in_shell_arithmetic_are_left_unevaluated(expression):
    (command,) = interpret_script(f"echo $(({expression}))").commands
    assert display_text(command[1]) == f"$(({expression}))"


@pytest.mark.parametrize(
    ("left", "right", "quotient", "remainder"),
    [(7, 2, 3, 1), (-7, 2, -3, -1), (7, -2, -3, 1), (-7, -2, 3, -1), (0, -2, 0, 0)],
)
def test_division_rounds_towards_zero_as_in_bash(left, right, quotient, remainder):
    (command,) = interpret_script(f"A={left}; B={right}; echo $((A / B)) $((A % B))").commands
    assert command[1:] == [str(quotient), str(remainder)]


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("A=1; A=2 true; echo $A", "1"),
        ("A=1; A=2 echo $A", "1"),
        ("A=1; f() { echo $A; }; A=2 f", "2"),
        ("A=1; f() { local A=2; B=$A; }; f; echo $A $B", "1 2"),
        ("A=1; g() { A=3; }; f() { local A; g; }; f; echo $A", "1"),
        ("A=1; f() { declare -g A=2; }; f; echo $A", "2"),
        ("A=1; (A=2; true); echo $A", "1"),
        ("A=1; (A=2; echo $A) 2>&1", "2"),
        ("A=1; export B=2; bash -c 'echo ${A:-none} $B'", "none 2"),
        ("set -a; A=1; set +a; bash -c 'echo $A'", "1"),
        ("export A=1; bash -c 'A=2'; echo $A", "1"),
        ("A=1; unset A; echo ${A:-3} $A", "3"),
        ("A=1; ((A *= 4)); ((A++)); ((B = A > 4 ? 2 ** 3 : 0, A <<= 1)); echo $A $B", "10 8"),
        (
            "A=1; let A+=2 'B = A % 2'; ((0 && (A = 9))); echo $A $B $((-7 / 2)) $((010))",
            "3 1 -3 8",
        ),
        ("declare -i A=2*3; echo $A", "6"),
        ("echo --steps 4 > /dev/stdout", "--steps 4"),
        ("A=(a b c); I=1; echo ${A[$I]} ${A[I+1]} ${A[-1]}", "b c c"),
        (
            "A=x/y/z.json; echo ${A##*/} ${A%.*} ${A//y/w} $(basename $A)",
            "z.json x/y/z x/w/z.json z.json",
        ),
        ('A=0,1,2; IFS=, read -ra B <<< "$A"; echo ${#B[@]}', "3"),
        ("A=0,1,2; echo $(echo $A | tr ',' '\\n' | wc -l)", "3"),
        ("A=0,1,2; echo $(echo $A | awk -F',' '{print NF}')", "3"),
        ("N=2\nread -r -d '' A <<END\n--a $N \\\n --b \\$N\nEND\necho $A", "--a 2 --b $N"),
        ("A=$(cat <<END\n--a 1\nEND\n)\necho $A", "--a 1"),
        ("set -- a b c; shift 2; echo $1", "c"),
        ("echo 1\nexit 0\necho 2", "1"),
    ],
)
def test_variables_have_the_scope_and_value_that_bash_gives_them(script, expected, has_recent_bash):
    commands = interpret_script(script).commands
    assert [" ".join(words[1:]) for words in commands if words[0] == "echo"] == [expected]
    if has_recent_bash:
        process = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
        assert process.stdout.split() == expected.split()


@pytest.mark.parametrize(
    "expression", ["A *= N", "A = 9 ** 99", "A = 1 << 9999", "A /= 0", "A = 1 +"]
)
def test_arithmetic_that_cannot_be_evaluated_leaves_its_variable_unknown(expression):
    assert is_unknown(interpret_script(f"A=2; (({expression}))").variables["A"])


@pytest.mark.parametrize(
    ("probe", "tp_size"),
    [
        ("python3 -c 'import torch_npu' 2>/dev/null", "2"),
        ("command -v npu-smi >/dev/null 2>&1", "2"),
        ("python3 -c 'import other'", None),
    ],
)
def test_script_that_probes_for_npus_takes_its_gpu_branch(probe, tp_size):
    script = (
        f"KIND=${{KIND:-$({probe} && echo npu || echo gpu)}}\n"
        "case $KIND in npu) TP=4 ;; gpu) TP=2 ;; esac"
    )
    assert interpret_script(script).variables.get("TP") == tp_size
