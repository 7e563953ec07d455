"""Flags and exit codes of the programs that use `run_program`."""

from importlib import import_module

import pytest

pytest.importorskip("torch.distributed")

STUDY_FLAGS = "--seed --plans --repeats --predict --resume --write"
PROGRAMS = [
    ("tools.fitting.joint", [], "--dry-run"),
    ("tools.fitting.kernels", [], "pytorch-p40"),
    ("tools.fitting.links", [], "gloo-emulated"),
    ("tools.fitting.microbenchmarks.__main__", [], "FOLDER --write"),
    ("rehearsal.calibration.gpu_suite", [], "FOLDER --budget --device --grid"),
    ("tools.step_study", [], "PROFILE OUT cpu"),
    *(
        ("tools.studies.__main__", [subcommand], STUDY_FLAGS)
        for subcommand in ("study", "real", "apart", "all")
    ),
    *(("tools.studies.__main__", [subcommand], "--repeats") for subcommand in ("links", "orders")),
    ("tools.studies.__main__", ["curves"], "--seeds --resume"),
    ("tools.studies.__main__", ["again"], "--file --update"),
]


@pytest.mark.parametrize(("module", "subcommand", "flags"), PROGRAMS)
def test_calibration_program_help_lists_its_flags_and_an_unknown_flag_exits_with_2(
    module, subcommand, flags, capsys
):
    main = import_module(module).main
    assert main([*subcommand, "-h"]) == 0
    out = capsys.readouterr().out
    assert f"python -m {module.removesuffix('.__main__')}" in out
    assert [flag for flag in flags.split() if flag not in out] == []
    assert main([*subcommand, "--no-such-flag"]) == 2
    assert "--no-such-flag" in capsys.readouterr().err
